"""Relative sharpness, compared with dense eigenvalues and with where the optimizer actually diverges."""

import math

import pytest
import torch
from torch import Tensor, nn

from llama_c4.dynamics.estimators.sharpness import relative_sharpness
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.objective import Objective
from llama_c4.optim.build import RULES
from llama_c4.optim.optimizer import RuleOptimizer
from llama_c4.optim.stability_threshold import compute_stability_scale
from tests.dynamics.cases import Dense, Quadratic, dense_hessian, ragged_set, trained_llama
from tests.tiers import slow_after_first_case


def trained_adamw(objective: Objective, *, updates: int = 5) -> torch.optim.AdamW:
    """Train with two parameter groups that differ in learning rate and momentum."""
    first, rest = objective.parameters[:1], objective.parameters[1:]
    groups = [{"params": rest, "lr": 2e-3}, {"params": first, "lr": 1e-2, "betas": (0.5, 0.95)}]
    optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.98), eps=1e-3)
    for _ in range(updates):
        for p, part in zip(objective.parameters, objective.layout.views(objective.gradient()), strict=True):
            p.grad = part.clone()
        optimizer.step()
    return optimizer


@pytest.mark.slow
def test_adamw_relative_sharpness_matches_dense_hessian() -> None:
    objective = Objective(trained_llama(), ragged_set())
    optimizer = trained_adamw(objective)
    with torch.no_grad():  # keep the optimizer state, but restore the weights whose Hessian is known
        for p, original in zip(objective.parameters, trained_llama().parameters(), strict=True):
            p.copy_(original)
    thresholds = []
    for index, p in enumerate(objective.parameters):
        lr, beta1, beta2 = (1e-2, 0.5, 0.95) if index == 0 else (2e-3, 0.9, 0.98)
        adaptive = (optimizer.state[p]["exp_avg_sq"] / (1 - beta2**5)).sqrt() + 1e-3
        thresholds.append((2 + 2 * beta1) / ((1 - beta1) * lr) * (1 - beta1**5) * adaptive.flatten())
    scale = torch.cat(thresholds).rsqrt()
    expected = torch.linalg.eigvalsh(scale[:, None] * dense_hessian() * scale)[-1]
    actual_scale = compute_stability_scale(optimizer, objective.parameters)
    extremes, _ = relative_sharpness(DoubleBackward(objective), actual_scale, tolerance=1e-5)
    assert extremes.is_converged
    assert extremes.top[0].value == pytest.approx(float(expected), rel=1e-8)


@pytest.mark.parametrize("updates", [0, 1])
def test_adamw_sharpness_is_nan_before_second_update(updates: int) -> None:
    objective = Objective(trained_llama(), ragged_set())
    operator = Dense(dense_hessian())
    scale = compute_stability_scale(trained_adamw(objective, updates=updates), objective.parameters)
    extremes, vectors = relative_sharpness(operator, scale)
    assert math.isnan(extremes.top[0].value) and not vectors and not operator.products


def test_elements_without_a_second_moment_are_held_fixed() -> None:
    weight = nn.Parameter(torch.ones(4, dtype=torch.float64))
    optimizer = torch.optim.AdamW([weight], lr=0.1)
    weight.grad = torch.tensor([1.0, 0.0, 2.0, 0.0], dtype=torch.float64)
    for _ in range(2):
        optimizer.step()
    scale = compute_stability_scale(optimizer, [weight])
    assert (scale == 0).tolist() == [False, True, False, True]
    assert scale.isfinite().all()


def distance(optimizer: torch.optim.Optimizer, matrix: Tensor, model: Quadratic, *, updates: int) -> float:
    for _ in range(updates):
        model.x.grad = matrix @ model.x.detach()
        optimizer.step()
    return float(model.x.detach().norm())


@pytest.mark.parametrize(("factor", "settles"), [(0.97, True), (1.03, False)])
def test_adamw_with_a_fixed_preconditioner_diverges_just_above_one(factor: float, settles: bool) -> None:
    """Two coupled elements with different learning rates and momenta. β2 ≈ 1 freezes their second moments."""
    matrix = torch.tensor([[3.0, 1.0], [1.0, 2.0]], dtype=torch.float64)
    x = [nn.Parameter(torch.tensor([value], dtype=torch.float64)) for value in (1.0, -1.0)]
    groups = [{"params": x[:1], "betas": (0.9, 1 - 1e-9)}, {"params": x[1:], "betas": (0.6, 1 - 1e-9), "lr": 0.3}]
    optimizer = torch.optim.AdamW(groups, lr=0.1, weight_decay=0.0)
    for p, square in zip(x, (1.0, 4.0), strict=True):
        moments = {"exp_avg": torch.zeros_like(p), "exp_avg_sq": torch.full_like(p, square)}
        optimizer.state[p] = {"step": torch.tensor(1e9), **moments}
    ratio = relative_sharpness(Dense(matrix), compute_stability_scale(optimizer, x), tolerance=1e-12)[0].top[0].value
    for group in optimizer.param_groups:
        group["lr"] *= factor / ratio
    updates = 0
    while 1e-3 < float(x[0].detach().abs() + x[1].detach().abs()) < 1e3:
        gradient = matrix @ torch.cat([p.detach() for p in x])
        for p, element in zip(x, gradient, strict=True):
            p.grad = element.view(1)
        optimizer.step()
        updates += 1
    assert updates < 3000
    assert (float(x[0].detach().abs()) < 1) == settles


@slow_after_first_case
@pytest.mark.parametrize("form", ["sgd", "heavy_ball", "nesterov"])
def test_descent_diverges_just_above_one(form: str) -> None:
    matrix = torch.tensor([[3.0, 1.0], [1.0, 2.0]], dtype=torch.float64)
    for factor, settles in ((0.97, True), (1.03, False)):
        model = Quadratic(matrix)
        options = {"momentum": 0.0 if form == "sgd" else 0.8, "weight_decay": 0.0, "foreach": False}
        optimizer = RuleOptimizer([model.x], RULES[form](), lr=1.0, **options)
        ratio = relative_sharpness(Dense(matrix), compute_stability_scale(optimizer, [model.x]), tolerance=1e-12)[0]
        optimizer.param_groups[0]["lr"] = factor / ratio.top[0].value
        assert (distance(optimizer, matrix, model, updates=1500) < 1e-3) == settles


def test_optimizer_without_known_threshold_is_rejected() -> None:
    x = nn.Parameter(torch.ones(2))
    signs = RuleOptimizer([x], RULES["sign"](), lr=1.0, momentum=0.9, weight_decay=0.0, foreach=False)
    for optimizer in (signs, torch.optim.Adagrad([x])):
        with pytest.raises(ValueError, match="stability"):
            compute_stability_scale(optimizer, [x])
