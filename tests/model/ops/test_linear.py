"""Matmuls under bfloat16 autocast: the emulation against exact arithmetic on rounded inputs."""

from __future__ import annotations

import platform
import re
import sys
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.ops import linear as products
from llama_c4.model.ops.linear import linear

EMULATED = pytest.mark.skipif(products.cpu_supports_bfloat16(), reason="this CPU has bfloat16 instructions")


@pytest.mark.skipif(platform.machine() != "x86_64" or sys.platform != "linux", reason="needs Linux x86 CPU flags")
def test_bfloat16_support_matches_the_cpu_flags() -> None:
    """Plain AVX-512 has no bfloat16 instructions, although oneDNN reports support."""
    flags = re.search(r"^flags\s*:(.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    assert flags is not None
    has_instructions = not {"avx512_bf16", "amx_bf16", "avx_ne_convert"}.isdisjoint(flags[1].split())
    assert products.cpu_supports_bfloat16() == has_instructions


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


def test_torch_without_onednn_reports_no_bfloat16_support(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: False)
    monkeypatch.setattr(torch.ops, "mkldnn", object())  # such builds have no mkldnn operators at all
    assert not products._detect_native_bfloat16()


@pytest.mark.parametrize(("flags", "expected"), [("avx512f avx512_bf16", True), ("avx512f", False)])
def test_cpu_flags_replace_a_removed_private_query(
    flags: str, expected: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cpuinfo").write_text(f"flags : {flags}\n")
    monkeypatch.setattr(products, "CPUINFO", tmp_path / "cpuinfo")
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: True)
    monkeypatch.delattr(torch.cpu, "_is_avx512_supported")
    assert products._detect_native_bfloat16() == expected
