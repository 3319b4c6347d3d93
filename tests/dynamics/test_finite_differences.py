"""Finite-difference HVPs against the dense Hessian: step size, order, zero tensors and noise."""

import math

import pytest
import torch

from llama_c4.dynamics.hvp import DoubleBackward, FiniteDifferences
from llama_c4.dynamics.linear_operators import operator_noise, random_direction
from llama_c4.dynamics.objective import Objective
from tests.dynamics.cases import dense_hessian, ragged_set, relative_error, trained_llama
from tests.tiers import slow_after_first_case


def error(dtype: torch.dtype, **options) -> float:  # type: ignore[no-untyped-def]
    """Compute the relative error of the HVP with the top eigenvector."""
    top = torch.linalg.eigh(dense_hessian()).eigenvectors[:, -1]
    operator = FiniteDifferences(Objective(trained_llama(dtype), ragged_set()), **options)
    return relative_error(operator(top.to(dtype)), dense_hessian() @ top)


def test_error_converges_at_the_stated_order() -> None:
    for order in (2, 4):
        steps = (4e-3, 2e-3)
        coarse, fine = (error(torch.float64, relative_step=r, order=order) for r in steps)
        assert math.log2(coarse / fine) == pytest.approx(order, abs=0.2)


@slow_after_first_case
@pytest.mark.parametrize(
    ("dtype", "order", "bound"),
    [(torch.float64, 2, 2e-5), (torch.float64, 4, 1e-9), (torch.float32, 2, 3e-4), (torch.float32, 4, 1e-4)],
)
def test_default_step_has_documented_error(dtype: torch.dtype, order: int, bound: float) -> None:
    assert error(dtype, order=order) < bound


def test_autocast_uses_step_for_its_dtype() -> None:
    operator = FiniteDifferences(Objective(trained_llama(torch.float32), ragged_set()))
    vector = random_direction(operator, 0)
    plain = operator.step(vector)
    with torch.autocast("cpu", dtype=torch.bfloat16):
        assert operator.step(vector) == pytest.approx(10 * plain)


def test_no_tensor_moves_by_more_than_the_relative_step() -> None:
    objective = Objective(trained_llama(), ragged_set())
    operator, vector = FiniteDifferences(objective, relative_step=1e-3), random_direction(objective, 0)
    moves = [
        operator.step(vector) * float(part.norm() / p.detach().norm())
        for p, part in zip(objective.parameters, objective.layout.views(vector), strict=True)
    ]
    assert max(moves) == pytest.approx(1e-3)


def test_a_zero_tensor_leaves_the_step_usable() -> None:
    """Without `floor_rms`, an all-zero projection would make ε zero."""
    model = trained_llama()
    with torch.no_grad():
        model.layers[0].ffn.w_down.weight.zero_()
    objective = Objective(model, ragged_set())
    vector = random_direction(objective, 0)
    assert relative_error(FiniteDifferences(objective)(vector), DoubleBackward(objective)(vector)) < 1e-6


def test_zero_direction_gives_zero() -> None:
    objective = Objective(trained_llama(), ragged_set())
    assert not FiniteDifferences(objective)(torch.zeros(objective.size, dtype=torch.float64)).any()


@pytest.mark.slow
@pytest.mark.parametrize("order", [2, 4])
def test_weights_gradients_and_rng_are_unchanged(order: int) -> None:
    objective = Objective(trained_llama(torch.float32), ragged_set())
    before, rng_state = objective.weights(), torch.get_rng_state()
    FiniteDifferences(objective, order=order)(random_direction(objective, 0))
    assert torch.equal(objective.weights(), before) and torch.equal(torch.get_rng_state(), rng_state)
    assert all(p.grad is None for p in objective.parameters)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:relative_step")
def test_operator_noise_reveals_rounding_error() -> None:
    """A step that is far too small for float32 breaks symmetry, which `operator_noise` detects."""
    objective = Objective(trained_llama(torch.float32), ragged_set())
    exact, coarse, fine = (
        operator_noise(operator)
        for operator in (
            DoubleBackward(objective), FiniteDifferences(objective), FiniteDifferences(objective, relative_step=1e-7),
        )
    )  # fmt: skip
    assert exact.repeat == coarse.repeat == fine.repeat == 0.0
    assert exact.asymmetry < 1e-6 < 1e-3 < fine.asymmetry
    assert coarse.asymmetry < fine.asymmetry / 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "step"), [(torch.float32, 1e-6), (torch.float32, 1.0), (torch.float64, 1e-15), (torch.float64, 0.03)]
)
def test_an_inaccurate_step_warns(dtype: torch.dtype, step: float) -> None:
    with pytest.warns(RuntimeWarning, match=f"relative_step={step:g}"):
        assert error(dtype, relative_step=step) > 3e-3


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_the_usable_steps_depend_on_the_precision() -> None:
    assert error(torch.float64, relative_step=1e-6) < 1e-8
    operator = FiniteDifferences(Objective(trained_llama(torch.float32), ragged_set()), relative_step=1e-4)
    vector = random_direction(operator, 0)
    operator.step(vector)
    with torch.autocast("cpu", dtype=torch.bfloat16), pytest.warns(RuntimeWarning, match="bfloat16"):
        operator.step(vector)


@pytest.mark.parametrize("step", [0.0, -1e-3, math.nan, math.inf])
def test_an_invalid_step_is_rejected(step: float) -> None:
    with pytest.raises(ValueError, match="relative_step"):
        FiniteDifferences(Objective(trained_llama(), ragged_set()), relative_step=step)
