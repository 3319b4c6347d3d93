"""On a quadratic, SGD and its momentum variants are stable up to a curvature that is known in closed form."""

import math

import pytest
import torch
from torch import nn

from llama_c4.optim.build import RULES
from llama_c4.optim.optimizer import RuleOptimizer
from tests.tiers import slow_after_first_case

LR = 0.1


def threshold(form: str, beta: float) -> float:
    """Return the largest stable curvature: 2/lr, 2(1+β)/lr or 2(1+β)/((1+2β) lr)."""
    return {"sgd": 2.0, "heavy_ball": 2 * (1 + beta), "nesterov": 2 * (1 + beta) / (1 + 2 * beta)}[form] / LR


def final(form: str, beta: float, curvature: float, *, updates: int) -> float:
    x = nn.Parameter(torch.ones(1, dtype=torch.float64))
    optimizer = RuleOptimizer([x], RULES[form](), lr=LR, momentum=beta, weight_decay=0.0, foreach=False)
    for _ in range(updates):
        x.grad = curvature * x.detach()
        optimizer.step()
    return abs(float(x.detach()))


@slow_after_first_case
@pytest.mark.parametrize(
    ("form", "beta"),
    [("sgd", 0.0), ("heavy_ball", 0.0), ("heavy_ball", 0.5), ("heavy_ball", 0.9), ("nesterov", 0.5), ("nesterov", 0.9)],
)
def test_curvature_below_the_threshold_converges_and_above_diverges(form: str, beta: float) -> None:
    edge = threshold(form, beta)
    assert final(form, beta, 0.98 * edge, updates=3000) < 1e-3
    assert final(form, beta, 1.02 * edge, updates=3000) > 1e3


def test_gradient_descent_shrinks_a_quadratic_by_its_factor() -> None:
    assert final("sgd", 0.0, 3.0, updates=20) == pytest.approx((1 - LR * 3.0) ** 20, rel=1e-12)


def test_critical_heavy_ball_is_the_double_root() -> None:
    """With lr·h = (1 − sqrt β)² the characteristic polynomial has the double root r = sqrt β: x = (1 + k t) r^t."""
    beta, updates = 0.64, 30
    root, first = math.sqrt(beta), 1 - (1 - math.sqrt(beta)) ** 2
    slope = first / root - 1
    expected = (1 + slope * updates) * root**updates
    assert final("heavy_ball", beta, (1 - root) ** 2 / LR, updates=updates) == pytest.approx(expected, rel=1e-9)


def test_sign_descent_ends_in_steps_of_the_learning_rate() -> None:
    """Sign descent does not converge, but |x| ends within lr of 0 for any curvature."""
    for curvature in (1e-3, 1.0, 1e3):
        assert 0 <= final("sign", 0.0, curvature, updates=100) <= LR + 1e-12
