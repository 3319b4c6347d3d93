"""Matmuls under bfloat16 autocast: the emulation against exact arithmetic on rounded inputs."""

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode

from llama_c4.model.ops import linear as products
from llama_c4.model.ops.linear import linear
from llama_c4.runtime.hardware import matmul

EMULATED = pytest.mark.skipif(products.cpu_supports_bfloat16(), reason="this CPU has bfloat16 instructions")


def operands() -> tuple[Tensor, Tensor, Tensor]:
    random = torch.Generator().manual_seed(0)
    x, weight, upstream = (torch.randn(*shape, generator=random) for shape in ((2, 9, 70), (30, 70), (2, 9, 30)))
    return x.requires_grad_(), weight.requires_grad_(), upstream.bfloat16()


def rounded(tensor: Tensor) -> Tensor:
    return tensor.detach().bfloat16().double()


def autocast() -> torch.autocast:
    return torch.autocast("cpu", dtype=torch.bfloat16)


def relative_error(a: Tensor, b: Tensor) -> float:
    return ((a.double() - b.double()).norm() / b.double().norm()).item()


@EMULATED
def test_emulated_matmul_rounds_inputs_and_exact_result() -> None:
    x, weight, _ = operands()
    with autocast():
        result = linear(x, weight)
    exact = rounded(x) @ rounded(weight).mT
    assert result.dtype == torch.bfloat16
    assert torch.all((result.double() - exact).abs() <= 2**-8 * exact.abs() + 1e-5)
    assert (result == exact.bfloat16()).float().mean() > 0.99


@EMULATED
def test_emulated_gradients_are_as_accurate_as_torch() -> None:
    x, weight, upstream = operands()
    with autocast():
        ours, theirs = linear(x, weight), F.linear(x, weight)
    truth = upstream.double() @ weight.double(), upstream.double().flatten(0, 1).mT @ x.double().flatten(0, 1)
    our_gradients = torch.autograd.grad(ours, (x, weight), upstream)
    their_gradients = torch.autograd.grad(theirs, (x, weight), upstream)
    for our, their, exact in zip(our_gradients, their_gradients, truth, strict=True):
        assert our.dtype == torch.float32
        assert relative_error(our, exact) < 1.05 * relative_error(their, exact) + 1e-6


@EMULATED
def test_emulated_matmul_saves_its_input_in_bfloat16() -> None:
    x, weight, _ = operands()
    saved: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda t: (saved.append(t), t)[1], lambda t: t), autocast():
        linear(x, weight)
    assert sorted(t.dtype for t in saved if t.shape != weight.shape) == [torch.bfloat16]


@pytest.mark.parametrize("has_worker_axis", [False, True])
def test_emulation_runs_only_float32_kernels(has_worker_axis: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(products, "cpu_supports_bfloat16", lambda: False)
    x, weight, upstream = operands()
    if has_worker_axis:
        weight = torch.stack((weight, -weight))
    dtypes = []

    class RecordMatmuls(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            if operator in (torch.ops.aten.mm.default, torch.ops.aten.bmm.default):
                dtypes.append(args[0].dtype)
            return operator(*args, **(kwargs or {}))

    with autocast(), RecordMatmuls():
        linear(x, weight).backward(upstream)
    assert dtypes == [torch.float32] * 3  # the output and both gradients


def test_linear_matches_torch_without_autocast() -> None:
    x, weight, _ = operands()
    assert torch.equal(linear(x, weight), F.linear(x, weight))


def test_cpu_with_bfloat16_instructions_uses_native_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    x, weight, _ = operands()
    monkeypatch.setattr(products, "cpu_supports_bfloat16", lambda: True)
    with autocast():
        assert torch.equal(linear(x, weight), F.linear(x, weight))


def test_float64_stays_float64_without_autocast() -> None:
    x, weight, _ = operands()
    assert linear(x.double(), weight.double()).dtype == torch.float64


def test_float16_autocast_is_rejected() -> None:
    with torch.autocast("cpu", dtype=torch.float16), pytest.raises(ValueError, match=r"^float16"):
        products.get_matmul_dtype(torch.device("cpu"), torch.float32)


@pytest.fixture(params=["flag", "operator"])
def onednn(request, monkeypatch):
    """Select one of the two ways into oneDNN, on any CPU and for small shapes."""
    if request.param == "operator" and not hasattr(torch.ops.mkldnn, "_linear_pointwise"):
        pytest.skip("needs oneDNN")
    if request.param == "flag" and not matmul._flag_keeps_float32():
        pytest.skip("with AMX and on Arm, the flag selects bfloat16 arithmetic")
    monkeypatch.setattr(matmul, "prefers_onednn", lambda: request.param == "flag")
    monkeypatch.setattr(matmul, "_has_generic_mkl", lambda: True)
    for name, value in {"MIN_ONEDNN_ROWS": 1, "MIN_AVX2_ROWS": 1, "AVX2_FEATURES": range(100)}.items():
        monkeypatch.setattr(matmul, name, value)
    return request.param


@pytest.mark.parametrize("num_workers", [None, 2])
def test_onednn_matches_float64_up_to_second_derivatives(onednn, num_workers):
    x, weight, upstream = operands()
    weight = weight if num_workers is None else torch.stack((weight, -2 * weight))

    def differentiate(function, x, weight):
        output = function(x, weight)
        first = torch.autograd.grad(output, (x, weight), upstream.to(x.dtype), retain_graph=True)
        with_graph = torch.autograd.grad(output.square().sum(), (x, weight), create_graph=True)
        return output, *first, *torch.autograd.grad(sum(g.square().sum() for g in with_graph), (x, weight))

    flag = torch.backends.mkldnn.matmul.fp32_precision
    actual = differentiate(linear, x, weight)
    expected = differentiate(lambda x, weight: x @ weight.mT, x.double(), weight.double())
    assert ("OneDNN" in actual[0].grad_fn.name()) == (onednn == "flag" or num_workers is None)
    assert all(relative_error(a, b) < 1e-6 for a, b in zip(actual, expected, strict=True))
    assert torch.backends.mkldnn.matmul.fp32_precision == flag


def test_onednn_output_can_be_changed_in_place(onednn):
    x, weight, _ = operands()
    (gradient,) = torch.autograd.grad(linear(x, weight).mul_(2).sum(), weight)
    assert relative_error(gradient, 2 * x.sum((0, 1)).expand_as(weight)) < 1e-6


def test_autocast_transforms_and_flop_counters_bypass_onednn(onednn, monkeypatch):
    x, weight, _ = operands()
    with FlopCounterMode(display=False) as counter:
        linear(x, weight)
    assert counter.get_total_flops() == 2 * x.numel() * len(weight)
    assert relative_error(torch.func.vmap(linear, (0, None))(x, weight), x @ weight.T) < 1e-6
    monkeypatch.setattr(products, "cpu_supports_bfloat16", lambda: True)
    with autocast():
        assert linear(x, weight).dtype == torch.bfloat16
