"""Hand-written backward passes against autograd, and RMSNorm against its formula."""

import pytest
import torch

from llama_c4.model import llama
from llama_c4.model.fused_llama import FusedLlama
from llama_c4.model.ops.fused import (
    CPU_BACKEND,
    GPU_BACKEND,
    fused_rms_norm,
    fused_swiglu,
    fused_swiglu_of_halves,
    fused_unscaled_rms_norm,
    rms_norm,
    swiglu_of_halves,
)
from llama_c4.model.ops.linear import linear
from tests.tiny_llama import llama_config


def normal(*shape: int, seed: int = 0, dtype: torch.dtype = torch.float64) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=dtype).requires_grad_()


def unit_and_scale(x: torch.Tensor, scale: torch.Tensor, eps: float) -> torch.Tensor:
    return fused_unscaled_rms_norm(x, eps, x.dtype) * scale


@pytest.mark.parametrize("fused_norm", [fused_rms_norm, unit_and_scale])
def test_fused_norm_matches_plain_norm(fused_norm: object) -> None:
    x, scale, upstream = normal(3, 5, 16), normal(16, seed=1), normal(3, 5, 16, seed=2).detach()
    plain, fused = rms_norm(x, scale, 1e-3), fused_norm(x, scale, 1e-3)
    torch.testing.assert_close(fused, plain, rtol=1e-13, atol=1e-13)
    expected = torch.autograd.grad(plain, (x, scale), upstream)
    torch.testing.assert_close(torch.autograd.grad(fused, (x, scale), upstream), expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("workers", [(), (3,)])
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_folding_the_norm_scale_preserves_outputs_and_gradients(device: str, workers: tuple[int]) -> None:
    x, scale, upstream = normal(*workers, 2, 5, 16), normal(*workers, 16, seed=1), normal(*workers, 2, 5, 12, seed=2)
    weight = normal(*workers, 12, 16, seed=3)
    backend = FusedLlama().get_backend(torch.device(device))
    actual = linear(backend.normalize(x, scale, 1e-3), backend.fold(weight, scale))
    expected = linear(rms_norm(x, scale, 1e-3), weight)
    torch.testing.assert_close(actual, expected, rtol=1e-12, atol=1e-12)
    gradients = [torch.autograd.grad(value, (x, scale, weight), upstream.detach()) for value in (actual, expected)]
    torch.testing.assert_close(*gradients, rtol=1e-11, atol=1e-11)


def swiglu_of_parts(gate_up: torch.Tensor) -> torch.Tensor:
    return fused_swiglu(*gate_up.chunk(2, dim=-1))


@pytest.mark.parametrize("form", [fused_swiglu_of_halves, swiglu_of_parts])
def test_fused_swiglu_matches_plain_swiglu(form: object) -> None:
    gate_up, upstream = normal(3, 5, 32), normal(3, 5, 16, seed=2).detach()
    plain, fused = swiglu_of_halves(gate_up), form(gate_up)
    torch.testing.assert_close(fused, plain, rtol=1e-13, atol=1e-13)
    expected = torch.autograd.grad(plain, gate_up, upstream)
    torch.testing.assert_close(torch.autograd.grad(fused, gate_up, upstream), expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("form", [rms_norm, fused_rms_norm, unit_and_scale])
def test_norms_have_exact_first_and_second_derivatives(form: object) -> None:
    for check in (torch.autograd.gradcheck, torch.autograd.gradgradcheck):
        assert check(lambda x, scale: form(x, scale, 0.1), (normal(2, 3, 4), normal(4, seed=1)))


@pytest.mark.parametrize("form", [swiglu_of_halves, fused_swiglu_of_halves, swiglu_of_parts])
def test_gates_have_exact_first_and_second_derivatives(form: object) -> None:
    assert torch.autograd.gradcheck(form, normal(2, 3, 4)) and torch.autograd.gradgradcheck(form, normal(2, 3, 4))


def test_norm_statistics_of_half_precision_inputs_are_float32() -> None:
    norm = llama.RMSNorm(512, eps=1e-5)
    x = (normal(2, 512).detach() * 300).bfloat16()
    exact = x.double() / (x.double().square().mean(-1, keepdim=True) + 1e-5).sqrt()
    assert norm(x).dtype == torch.float32
    assert (norm(x).double() - exact).abs().max() < 1e-6


def test_epsilon_is_inside_the_square_root() -> None:
    x, scale = torch.full((1, 4), 1e-3, dtype=torch.float64), torch.ones(4, dtype=torch.float64)
    expected = torch.full((1, 4), 1e-3 / (1e-6 + 3e-6) ** 0.5, dtype=torch.float64)
    for form in (rms_norm, fused_rms_norm, unit_and_scale):
        torch.testing.assert_close(form(x, scale, 3e-6), expected, rtol=1e-12, atol=0)


def test_folded_scales_are_as_accurate_in_bfloat16_as_unfolded_scales() -> None:
    """Compare gradients with float64. The GPU backend runs on CPU here, possibly with emulated bfloat16."""
    config = llama_config(context_length=64, hidden_size=64, intermediate_size=160, num_layers=3, init_std=0.1)
    tokens = torch.randint(0, 17, (8, 65), generator=torch.Generator().manual_seed(1))

    def gradients(device: str, dtype: torch.dtype, *, autocast: bool) -> dict[str, torch.Tensor]:
        model = llama.build_model(config, seed=1, device="cpu", dtype=dtype, attention="auto", loss="plain")
        model.fast_path = FusedLlama(CPU_BACKEND if device == "cpu" else GPU_BACKEND)
        for p in model.parameters():
            p.data *= torch.linspace(0.5, 1.5, p.shape[-1]) if p.dim() == 1 else 1
        with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
            model.loss_sum(tokens[:, :-1], tokens[:, 1:]).backward()
        return {name: p.grad.double() for name, p in model.named_parameters()}

    exact = gradients("cpu", torch.float64, autocast=False)
    unfolded, folded = (gradients(device, torch.float32, autocast=True) for device in ("cpu", "cuda"))
    for part in ("_norm.", "attention.w", "ffn.w", "embedding"):
        names = [name for name in exact if part in name]
        reference, *approximations = (torch.cat([g[n].flatten() for n in names]) for g in (exact, unfolded, folded))
        errors = [float((g - reference).norm() / reference.norm()) for g in approximations]
        assert errors[0] < 0.03 and errors[1] < 1.5 * errors[0], (part, errors)
