"""Gradient norm and clipping factor against plain float64 arithmetic."""

import math

import pytest
import torch

from llama_c4.optim.clipping import (
    compute_clip_scale,
    compute_worker_gradient_norms,
    gradient_norm,
    step_with_scaled_gradients,
    was_clipped,
)


def test_norm_is_over_all_tensors_together() -> None:
    gradients = [torch.tensor([[3.0], [0.0]]), torch.tensor([4.0, 12.0])]
    assert float(gradient_norm(gradients)) == pytest.approx(13.0, rel=1e-7)


def test_norm_of_ten_million_float32_elements_is_right_to_1e_6() -> None:
    gradients = [
        torch.randn(shape, generator=torch.Generator().manual_seed(1)) for shape in ((32_000, 320), (320,), (7, 9))
    ]
    exact = math.sqrt(sum(float(g.double().square().sum()) for g in gradients))
    assert float(gradient_norm(gradients)) == pytest.approx(exact, rel=1e-6)


def test_norm_is_independent_of_the_split_into_tensors() -> None:
    flat = torch.randn(200_000, dtype=torch.float64, generator=torch.Generator().manual_seed(2))
    assert float(gradient_norm([flat])) == pytest.approx(float(gradient_norm(list(flat.split(777)))), rel=1e-14)


def test_each_worker_has_the_norm_of_its_own_row() -> None:
    rows = torch.randn(3, 10_007, generator=torch.Generator().manual_seed(3))
    assert compute_worker_gradient_norms(rows).tolist() == pytest.approx(rows.double().norm(dim=1).tolist(), rel=1e-6)


@pytest.mark.parametrize("fused", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_scaled_step_matches_step_on_scaled_gradients(fused: bool, dtype: torch.dtype) -> None:
    random = torch.Generator().manual_seed(4)
    ours, theirs = (torch.ones(5_000, dtype=dtype, requires_grad=True) for _ in range(2))
    optimizers = [torch.optim.AdamW([p], lr=0.1, eps=0.1, fused=fused) for p in (ours, theirs)]
    for scale in (1e-3, 0.7, 1.0):
        g = torch.randn(5_000, generator=random, dtype=dtype)
        ours.grad, theirs.grad = g.clone(), scale * g
        step_with_scaled_gradients(optimizers[0], [ours.grad], torch.tensor(scale, dtype=torch.float64))
        optimizers[1].step()
    tolerance = 1e-6 if dtype == torch.float32 else 1e-14
    torch.testing.assert_close(ours, theirs, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_one_bad_element_makes_the_norm_not_finite(bad: float) -> None:
    g = torch.zeros(100_000)
    g[77_777] = bad
    assert not math.isfinite(float(gradient_norm([torch.ones(3), g])))


def test_scale_is_1_inside_the_threshold_and_threshold_over_norm_outside() -> None:
    norms = torch.tensor([0.5, 1.0 - 1e-6, 10.0, 0.0, 1e9], dtype=torch.float64)
    thresholds = torch.tensor([1.0, 1.0, 1.0, 1e-3, math.inf], dtype=torch.float64)
    assert compute_clip_scale(norms, thresholds).tolist() == [1.0, 1.0, 1.0 / 10.000001, 1.0, 1.0]
    assert was_clipped(norms, thresholds).tolist() == [False, False, True, False, False]
