"""Line probes on polynomials with known per-sequence losses."""

import math

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.dynamics.estimators.line_probe import STEP_MULTIPLES, Line, probe_blocks, probe_line
from llama_c4.dynamics.flat_params import by_tensor
from llama_c4.dynamics.objective import Objective, ProbeSet


class Polynomials(nn.Module):
    """The loss of a target with label k is (k + 1) p(x) + x·y/2, for a shared polynomial p."""

    def __init__(self, *coefficients: float) -> None:
        super().__init__()
        self.x, self.y = (nn.Parameter(torch.zeros(1, dtype=torch.float64)) for _ in range(2))
        self.coefficients = coefficients

    def token_losses(self, tokens: Tensor, targets: Tensor) -> Tensor:
        value = sum(c * self.x**k for k, c in enumerate(self.coefficients, start=1))
        losses = (targets + 1) * value + self.x * self.y / 2
        return torch.where(targets == IGNORE_INDEX, math.nan, losses)

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        return self.token_losses(tokens, targets).nansum()


def objective(model: nn.Module) -> Objective:
    """Build ragged batches with labels 0 to 3 and two ignored targets."""
    first, second = torch.tensor([[0, 1], [2, IGNORE_INDEX], [3, 3]]), torch.tensor([[1, IGNORE_INDEX]])
    batches = (Batch(torch.zeros_like(first), first, 5), Batch(torch.zeros_like(second), second, 1))
    return Objective(model, ProbeSet("labels", batches))


FACTOR = (1 + 2 + 3 + 4 + 4 + 2) / 6
"""Mean of label + 1."""


def measure(*coefficients: float, direction: tuple[float, float] = (1.0, 0.0)) -> tuple[Line, nn.Module]:
    model = Polynomials(*coefficients)
    return probe_line(objective(model), torch.tensor(direction, dtype=torch.float64), model.token_losses), model


def test_changes_are_means_over_valid_targets() -> None:
    line, _ = measure(-1.0, 1.2, -0.15)
    expected = [FACTOR * (-a + 1.2 * a**2 - 0.15 * a**3) for a in STEP_MULTIPLES]
    np.testing.assert_allclose(line.changes, expected, rtol=1e-12)


@pytest.mark.parametrize("degree", [3, 4])
def test_cubic_is_fitted_exactly_but_not_by_a_parabola(degree: int) -> None:
    line, _ = measure(-1.0, 1.2, -0.15)
    fit, minimum = line.fit(degree), (1.2 - math.sqrt(1.2**2 - 0.45)) / 0.45
    assert (fit.slope, fit.curvature) == (pytest.approx(-FACTOR), pytest.approx(2.4 * FACTOR))
    assert fit.a_star == pytest.approx(minimum, rel=1e-9) and fit.residual < 1e-12
    assert fit.stability_ratio == pytest.approx(1.2, rel=1e-9)
    assert abs(line.fit(2).a_star - minimum) > 0.02


def test_a_minimum_beyond_the_grid_is_not_extrapolated() -> None:
    fit = measure(-1.0, 0.1)[0].fit(3)
    assert fit.is_beyond_grid and fit.a_star == STEP_MULTIPLES[-1]


def test_ascent_is_detected() -> None:
    fit = measure(0.5, 1.0)[0].fit(3)
    assert fit.is_ascent and math.isnan(fit.stability_ratio) and fit.a_star == 0


def test_errors_are_paired() -> None:
    """The error depends on the variation of the per-sequence loss changes, not of the losses."""
    line, _ = measure(-1.0, 1.0)
    half = line.differences[1]  # at a = 1/2, where every target has -(label + 1) / 4
    np.testing.assert_allclose(half, [-3 / 4, -3 / 4, -8 / 4, -2 / 4], rtol=1e-12)
    spread = half + np.array([2, 1, 2, 1]) * FACTOR / 4
    assert line.errors[1] == pytest.approx(math.sqrt((spread**2).sum() * 4 / 3) / 6, rel=1e-12)


def test_halves_are_even_and_odd_sequences() -> None:
    result = measure(-1.0, 1.0)[0].split_half(lambda line: line.fit(3).slope)
    assert result.even == pytest.approx(-(1 + 2 + 4 + 4) / 4) and result.odd == pytest.approx(-(3 + 2) / 2)


def test_weights_are_restored_bit_exactly() -> None:
    _, model = measure(-1.0, 1.0, direction=(0.1, 0.7))
    assert model.x.item() == 0 and model.y.item() == 0 and model.x.grad is None


def test_coupled_blocks_have_an_interaction() -> None:
    """x·y/2 changes only when both blocks move, so the per-block changes miss it."""
    model = Polynomials(-1.0)
    changes = probe_blocks(
        (probed := objective(model)), torch.tensor([1.0, 3.0], dtype=torch.float64), model.token_losses,
        by_tensor(probed.layout),
    )  # fmt: skip
    assert changes.blocks == {"x": pytest.approx(-FACTOR), "y": 0.0}
    assert changes.joint == pytest.approx(-FACTOR + 1.5)
    assert changes.interaction == pytest.approx(-1.5, rel=1e-12)
    assert changes.errors["interaction"] == pytest.approx(0, abs=1e-12) and changes.errors["x"] > 0.1
