"""Fused and reference attention agree in values and gradients, and the reference has second derivatives."""

import math
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.func import functional_call
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.overrides import TorchFunctionMode

from llama_c4.config.errors import ConfigError
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.ops.attention import build_attention, reference_attention
from llama_c4.runtime.hardware import matmul
from tests.tiny_llama import llama_config, tiny_llama

CPU = torch.device("cpu")


def batch(*shape: int, vocabulary: int = 17, ignored: bool = True) -> tuple[Tensor, Tensor]:
    random = torch.Generator().manual_seed(3)
    tokens, targets = (torch.randint(0, vocabulary, shape, generator=random) for _ in range(2))
    if ignored:
        targets[0, :2] = -100
    return tokens, targets


def gradients(model: Llama, tokens: Tensor, targets: Tensor) -> Tensor:
    parameters = list(model.parameters())
    return torch.cat([g.flatten() for g in torch.autograd.grad(model.loss_sum(tokens, targets), parameters)])


def hessian_vector_product(model: Llama, tokens: Tensor, targets: Tensor, direction: Tensor) -> Tensor:
    parameters = list(model.parameters())
    first = torch.autograd.grad(model.loss_sum(tokens, targets), parameters, create_graph=True)
    dot = torch.cat([g.flatten() for g in first]) @ direction
    return torch.cat([g.flatten() for g in torch.autograd.grad(dot, parameters)])


def random_direction(model: Llama) -> Tensor:
    size = sum(p.numel() for p in model.parameters())
    return torch.randn(size, generator=torch.Generator().manual_seed(5), dtype=torch.float64)


def perturb(model: Llama, direction: Tensor, step: float) -> None:
    with torch.no_grad():
        parts = direction.split([p.numel() for p in model.parameters()])
        for p, part in zip(model.parameters(), parts, strict=True):
            p.add_(part.view_as(p), alpha=step)


@pytest.mark.parametrize("attention", ["auto", "flash", "math"])
def test_fused_attention_equals_the_reference_in_float64(attention: str) -> None:
    config = llama_config(context_length=37, num_layers=2, hidden_size=24, num_heads=3)
    fused, reference = (
        build_model(config, seed=1, device="cpu", dtype=torch.float64, attention=name, loss="plain")
        for name in (attention, "reference")
    )
    tokens, targets = batch(3, 37)
    torch.testing.assert_close(fused(tokens), reference(tokens), rtol=0, atol=1e-10)
    torch.testing.assert_close(fused.loss_sum(tokens, targets), reference.loss_sum(tokens, targets), rtol=1e-10, atol=0)
    torch.testing.assert_close(
        gradients(fused, tokens, targets), gradients(reference, tokens, targets), rtol=0, atol=1e-10
    )


def test_reference_attention_matches_the_definition() -> None:
    q, k, v = torch.randn(3, 2, 5, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    out = reference_attention(q, k, v)
    for head in range(2):
        for t in range(5):
            scores = torch.stack([q[head, t] @ k[head, s] / math.sqrt(4) for s in range(t + 1)])
            expected = (scores.exp() / scores.exp().sum()) @ v[head, : t + 1]
            torch.testing.assert_close(out[head, t], expected, rtol=1e-12, atol=1e-13)


def test_reference_attention_computes_in_float32_under_autocast() -> None:
    q, k, v = torch.randn(3, 2, 5, 4, generator=torch.Generator().manual_seed(0)).bfloat16()
    with torch.autocast("cpu", dtype=torch.bfloat16):
        out = reference_attention(q, k, v)
    assert torch.equal(out, reference_attention(q.float(), k.float(), v.float()))


def test_weights_load_strictly_across_implementations() -> None:
    fused, reference = tiny_llama(attention="auto"), tiny_llama(attention="reference")
    perturb(fused, random_direction(fused), 0.1)
    reference.load_state_dict(fused.state_dict(), strict=True)
    tokens, _ = batch(2, 4)
    torch.testing.assert_close(reference(tokens), fused(tokens), rtol=0, atol=1e-12)


@pytest.mark.parametrize("order", [1, 2])
def test_reference_path_passes_gradcheck_of_both_orders(order: int) -> None:
    config = llama_config(vocab_size=5, hidden_size=4, intermediate_size=6, context_length=3)
    model = build_model(config, seed=1, device="cpu", dtype=torch.float64, attention="reference", loss="plain")
    tokens, targets = batch(1, 3, vocabulary=5, ignored=False)
    names = [name for name, _ in model.named_parameters()]

    def loss(*parameters: Tensor) -> Tensor:
        hidden = functional_call(
            _Wrapper(model), dict(zip((f"model.{n}" for n in names), parameters, strict=True)), (tokens,)
        )
        return torch.nn.functional.cross_entropy(hidden.flatten(0, 1), targets.flatten(), reduction="sum")

    check = torch.autograd.gradcheck if order == 1 else torch.autograd.gradgradcheck
    assert check(loss, tuple(p.detach().requires_grad_() for p in model.parameters()), fast_mode=True)


class _Wrapper(torch.nn.Module):
    """Wraps a model for `functional_call`."""

    def __init__(self, model: Llama) -> None:
        super().__init__()
        self.model = model

    def forward(self, tokens: Tensor) -> Tensor:
        return self.model(tokens)


def test_hessian_vector_product_equals_finite_differences_of_gradients() -> None:
    model = tiny_llama()
    tokens, targets = batch(2, 4)
    direction = random_direction(model)
    exact = hessian_vector_product(model, tokens, targets, direction)
    step = 1e-5
    perturb(model, direction, step)
    plus = gradients(model, tokens, targets)
    perturb(model, direction, -2 * step)
    minus = gradients(model, tokens, targets)
    difference = (plus - minus) / (2 * step)
    assert (difference - exact).norm() < 1e-6 * exact.norm()


def test_curvature_of_a_model_trained_with_fused_attention_equals_its_dense_hessian() -> None:
    trained = tiny_llama(attention="auto", loss="chunked")
    tokens, targets = batch(2, 4)
    optimizer = torch.optim.SGD(trained.parameters(), lr=0.05)
    for _ in range(3):
        trained.loss_sum(tokens, targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    reference = tiny_llama(attention="reference")
    reference.load_state_dict(trained.state_dict(), strict=True)
    name, weight = "layers.0.attention.wq.weight", reference.layers[0].attention.wq.weight
    direction = torch.randn(weight.numel(), generator=torch.Generator().manual_seed(0), dtype=torch.float64)

    def loss(flat: Tensor) -> Tensor:
        logits = functional_call(reference, {name: flat.view_as(weight)}, (tokens,))
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum")

    dense = torch.autograd.functional.hessian(loss, weight.detach().flatten())
    (first,) = torch.autograd.grad(reference.loss_sum(tokens, targets), weight, create_graph=True)
    (product,) = torch.autograd.grad(first.flatten() @ direction, weight)
    torch.testing.assert_close(product.flatten(), dense @ direction, rtol=1e-8, atol=1e-10)


def test_double_backward_through_the_fused_path_equals_the_reference() -> None:
    model, reference = tiny_llama(attention="auto", loss="chunked"), tiny_llama()
    tokens, targets = batch(2, 4)
    direction = random_direction(model)
    actual, expected = (hessian_vector_product(m, tokens, targets, direction) for m in (model, reference))
    torch.testing.assert_close(actual, expected, rtol=1e-10, atol=1e-10)


def test_curvature_leaves_gradients_and_generators_untouched() -> None:
    model = tiny_llama()
    tokens, targets = batch(2, 4)
    before = torch.get_rng_state()
    hessian_vector_product(model, tokens, targets, random_direction(model))
    assert all(p.grad is None for p in model.parameters())
    assert torch.equal(torch.get_rng_state(), before)


def test_kernel_without_mask_support_is_rejected_for_document_masking(monkeypatch: pytest.MonkeyPatch) -> None:
    fused = torch.nn.functional.scaled_dot_product_attention

    def flash_of_cuda(*operands: Tensor, attn_mask: Tensor | None, **options: bool) -> Tensor:
        if attn_mask is not None:
            raise RuntimeError("No available kernel. Aborting execution.")
        return fused(*operands, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", flash_of_cuda)
    build_model(llama_config(), seed=0, device="cpu", dtype=torch.float32, attention="flash", loss="plain")
    with pytest.raises(ConfigError, match=r"runtime\.attention=flash.*No available kernel"):
        with_documents = llama_config(document_end=0)
        build_model(with_documents, seed=0, device="cpu", dtype=torch.float32, attention="flash", loss="plain")


@pytest.mark.parametrize(("name", "is_compiled"), [("auto", False), ("auto", True), ("cudnn", False)])
def test_cudnn_is_used_with_a_mask_only_if_forced(
    name: str, is_compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a mask, cuDNN's query gradients are NaN if T % 128 == 64."""
    cudnn_enabled = []

    class Watch(TorchFunctionMode):
        def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if function is not torch.nn.functional.scaled_dot_product_attention:
                return function(*args, **(kwargs or {}))
            cudnn_enabled.append(torch.backends.cuda.cudnn_sdp_enabled())
            with sdpa_kernel(SDPBackend.MATH):  # a CPU has no cuDNN
                return function(*args, **kwargs)

    def watched(function: Any, inputs: Any = None) -> Any:
        def run(*operands: Any) -> Any:
            with Watch():
                return function(*operands)

        return run

    monkeypatch.setattr("llama_c4.model.ops.attention._check_kernel", lambda *arguments, **options: None)
    attend = build_attention(name, device=CPU, dtype=torch.float32, head_size=4, masked=True)
    run = torch.compile(attend, fullgraph=True, backend=watched) if is_compiled else watched(attend)
    q, mask = torch.randn(2, 3, 8, 4), torch.ones(8, 8, dtype=torch.bool).tril()
    torch.testing.assert_close(run(q, q, q, None), run(q, q, q, mask))
    assert cudnn_enabled == [True, name == "cudnn"]
    assert torch.backends.cuda.cudnn_sdp_enabled()


def test_forced_bfloat16_kernel_is_not_used_for_float32_measurements(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """CUDA's flash attention does not support float32, which full-precision losses and curvature need."""
    plain = torch.nn.functional.scaled_dot_product_attention

    def sdpa_of_cuda(q: Tensor, k: Tensor, v: Tensor, **options: Any) -> Tensor:
        if q.dtype == torch.float32 and not torch.backends.cuda.math_sdp_enabled():
            raise RuntimeError("No available kernel. Aborting execution.")
        return plain(q, k, v, **options)

    monkeypatch.setattr(matmul, "_CPU_MULTIPLIES_BFLOAT16", True)
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", sdpa_of_cuda)
    options: Any = {"seed": 0, "device": "cpu", "dtype": torch.float32, "loss": "plain"}
    with pytest.raises(ConfigError, match="No available kernel"):
        build_model(llama_config(), attention="flash", **options)
    model = build_model(llama_config(), attention="flash", products=torch.bfloat16, **options)
    tokens, targets = batch(2, 4)
    with torch.autocast("cpu", dtype=torch.bfloat16):
        trained = float(model.loss_sum(tokens, targets).detach())
    assert float(model.loss_sum(tokens, targets).detach()) == pytest.approx(trained, rel=0.02)
    with twice_differentiable(model):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("attention", ["efficient", "cudnn", "flex"])
def test_unsupported_forced_kernel_fails_at_build_time(attention: str) -> None:
    with pytest.raises(ConfigError, match=rf"runtime\.attention={attention}.* on cpu .*runtime\.attention=auto"):
        build_attention(attention, device=CPU, dtype=torch.float32, head_size=4)


@pytest.mark.parametrize("attention", ["auto", "reference"])
def test_bfloat16_stays_within_the_usual_error_of_float32(attention: str) -> None:
    config = llama_config(vocab_size=200, context_length=32, num_layers=2, hidden_size=64, intermediate_size=176)
    model = build_model(config, seed=1, device="cpu", dtype=torch.float32, attention=attention, loss="plain")
    tokens, targets = batch(4, 32, vocabulary=200)
    float32 = model(tokens).detach(), gradients(model, tokens, targets)
    with torch.autocast("cpu", dtype=torch.bfloat16):
        bfloat16 = model(tokens).detach().float(), gradients(model, tokens, targets)
    assert 1e-5 < (bfloat16[0] - float32[0]).norm() / float32[0].norm() < 0.02
    assert 1e-5 < (bfloat16[1] - float32[1]).norm() / float32[1].norm() < 0.05


def test_fused_path_is_as_accurate_in_bfloat16_as_the_reference() -> None:
    config = llama_config(vocab_size=200, context_length=32, num_layers=2, hidden_size=64, intermediate_size=176)
    tokens, targets = batch(4, 32, vocabulary=200)
    errors = {}
    for attention, loss in (("reference", "plain"), ("auto", "chunked")):
        exact = build_model(config, seed=1, device="cpu", dtype=torch.float64, attention="reference", loss="plain")
        truth = gradients(exact, tokens, targets)
        model = build_model(config, seed=1, device="cpu", dtype=torch.float32, attention=attention, loss=loss)
        with torch.autocast("cpu", dtype=torch.bfloat16):
            actual = gradients(model, tokens, targets)
        errors[attention] = ((actual.double() - truth).norm() / truth.norm()).item()
    assert errors["auto"] < 1.25 * errors["reference"]


def test_gradients_are_bitwise_reproducible() -> None:
    torch.use_deterministic_algorithms(True)
    config = llama_config(vocab_size=64, context_length=128, num_layers=2, hidden_size=32, intermediate_size=96)
    model = build_model(config, seed=1, device="cpu", dtype=torch.float32, attention="reference", loss="chunked")
    tokens, targets = batch(8, 128, vocabulary=64)
    first = gradients(model, tokens, targets)
    assert all(torch.equal(gradients(model, tokens, targets), first) for _ in range(4))
