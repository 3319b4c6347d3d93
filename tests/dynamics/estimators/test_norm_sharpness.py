"""Generalized sharpness for sign descent and Muon, compared with exhaustive search over corners and rotations."""

import itertools
import math

import pytest
import torch
from torch import Tensor

from llama_c4.dynamics.estimators.sharpness import Cube, SpectralBalls, dual_norm, norm_sharpness
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.sharpness_searches import build_norm_ball
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.optimizer import set_lr
from llama_c4.run.compose import compose_config
from tests.dynamics.cases import Dense, ragged_set, trained_llama
from tests.tiers import slow_after_first_case


def symmetric(size: int, seed: int) -> Tensor:
    matrix = torch.randn(size, size, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return matrix + matrix.T


@slow_after_first_case
@pytest.mark.parametrize("seed", range(4))
def test_signs_find_the_best_corner_of_an_indefinite_matrix(seed: int) -> None:
    matrix = symmetric(10, seed)
    corners = torch.tensor(list(itertools.product((-1.0, 1.0), repeat=10)), dtype=torch.float64)
    best = float(((corners @ matrix) * corners).sum(dim=1).max())
    result = norm_sharpness(Dense(matrix), Cube(), random_starts=60)
    assert max(result.starts) == result.value == pytest.approx(best, rel=1e-12)
    assert all(value <= best + 1e-12 for value in result.starts)


@slow_after_first_case
@pytest.mark.parametrize("seed", range(3))
def test_spectral_balls_find_the_best_orthogonal_matrices(seed: int) -> None:
    """Two 2 × 2 orthogonal matrices, each a rotation with or without a reflection."""
    layout, radii = FlatLayout.from_shapes({"a": (2, 2), "fixed": (3,), "b": (2, 2)}), {"a": 1.0, "b": 0.5}
    matrix = symmetric(11, seed)
    angles = torch.linspace(0, 2 * math.pi, 181, dtype=torch.float64)[:-1]
    cos, sin = angles.cos(), angles.sin()
    rotations = torch.stack([cos, -sin, sin, cos], dim=1)
    orthogonal = torch.cat([rotations, rotations * torch.tensor([1.0, -1.0, 1.0, -1.0])])  # [360, 4]
    a, b = orthogonal, 0.5 * orthogonal
    block_terms = ((a @ matrix[:4, :4]) * a).sum(1)[:, None] + ((b @ matrix[7:, 7:]) * b).sum(1)
    best = float((block_terms + 2 * a @ matrix[:4, 7:] @ b.T).max())
    result = norm_sharpness(
        Dense(matrix), SpectralBalls(layout, radii), random_starts=8, tolerance=1e-8, max_products=200
    )
    assert result.value == pytest.approx(best, rel=2e-3)
    assert result.value >= best - 1e-9


def test_dual_norms_are_l1_and_nuclear_norms() -> None:
    layout = FlatLayout.from_shapes({"a": (3, 2), "b": (1,)})
    gradient = torch.randn(7, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    assert dual_norm(Cube(), gradient) == pytest.approx(float(gradient.abs().sum()))
    nuclear = float(torch.linalg.svdvals(gradient[:6].view(3, 2)).sum())
    assert dual_norm(SpectralBalls(layout, {"a": 2.0}), gradient) == pytest.approx(2 * nuclear)


def test_sign_update_lowers_a_quadratic_up_to_the_threshold() -> None:
    """At the worst corner d, with sign(g) = d, L(x - lr d) = L(x) exactly when lr · sharpness / (2 |g|_*) = 1."""
    matrix = symmetric(6, 1)
    result = norm_sharpness(Dense(matrix), Cube(), random_starts=20)
    corners = torch.tensor(list(itertools.product((-1.0, 1.0), repeat=6)), dtype=torch.float64)
    worst = corners[((corners @ matrix) * corners).sum(dim=1).argmax()]
    gradient = worst * torch.arange(1.0, 7.0, dtype=torch.float64)
    lr = 2 * dual_norm(Cube(), gradient) / result.value
    change = -lr * gradient @ worst + lr**2 * worst @ matrix @ worst / 2
    assert float(change) == pytest.approx(0, abs=1e-9)


def test_a_given_start_is_used_and_counted() -> None:
    matrix = torch.diag(torch.tensor([1.0, 2.0, 3.0], dtype=torch.float64))
    operator = Dense(matrix)
    result = norm_sharpness(operator, Cube(), starts=[torch.ones(3, dtype=torch.float64)], random_starts=0)
    assert result.value == 6 and result.starts == (6.0,) and result.products == operator.products


def test_muon_ball_radius_matches_update_norm() -> None:
    """At lr = 1, an update's σ_1 equals the radius, up to the orthogonalization error (a factor of 0.68 to 1.2)."""
    model = trained_llama()
    optim = compose_config(["model=tiny", "optim=muon", "optim.adjust_lr=match_rms_adamw"]).optim
    optimizer = build_optimizer(optim, model, kernel="plain")
    objective = Objective(model, ragged_set())
    layout, gradient = objective.layout, objective.gradient()
    ball = build_norm_ball(optimizer, layout, objective.parameters)
    assert isinstance(ball, SpectralBalls)
    extreme_point = ball.extreme_point(gradient)
    for p, part in zip(objective.parameters, layout.views(gradient), strict=True):
        p.grad = part.clone()
    for group in optimizer.param_groups:
        group["weight_decay"] = 0.0
    set_lr(optimizer, 1.0)
    before = objective.weights()
    optimizer.step()
    update = objective.weights() - before
    for name, point in layout.named_views(extreme_point):
        if not name.startswith("layers.") or "norm" in name:
            assert not point.any()
            continue
        step = layout.view(update, name)
        lengths = [float(torch.linalg.matrix_norm(matrix, ord=2)) for matrix in (step, point)]
        assert 0.6 < lengths[0] / lengths[1] < 1.3
        assert float((step * point).sum()) < 0
