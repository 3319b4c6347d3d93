"""Trace and density against the dense Hessian, within the errors that they state."""

from __future__ import annotations

import math

import pytest
import torch

from llama_c4.dynamics.estimators.spectrum import Estimate, spectral_density, trace
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import random_signs
from llama_c4.dynamics.objective import Objective
from tests.dynamics.cases import Dense, dense_hessian, ragged_set, trained_llama


def test_the_trace_of_a_llama_lies_within_its_error() -> None:
    found = trace(DoubleBackward(Objective(trained_llama(), ragged_set())), samples=20)
    assert abs(found.value - float(dense_hessian().trace())) < 3 * found.error


def test_the_error_of_the_trace_is_that_of_hutchinsons_estimate() -> None:
    """Variance 2 Σ_(i≠j) a_ij²; none at all for a diagonal matrix."""
    matrix = dense_hessian()
    off = matrix - torch.diag(matrix.diagonal())
    samples = 500
    expected = math.sqrt(2 * float(off.square().sum()) / samples)
    assert trace(Dense(matrix), samples=samples).error == pytest.approx(expected, rel=0.2)
    exact = trace(Dense(torch.diag(torch.arange(5.0, dtype=torch.float64))), samples=3)
    assert exact == Estimate(10.0, 0.0)


def test_quadrature_is_exact_for_polynomials() -> None:
    """Degree 2k - 1 with k = 5 steps, for each sample z by itself."""
    operator = Dense(dense_hessian())
    density = spectral_density(operator, samples=2, steps=5)
    for index, (nodes, weights) in enumerate(density.samples):
        z = random_signs(operator, 0, index)
        power = z.clone()
        for degree in range(10):
            assert float(weights @ nodes**degree) == pytest.approx(float(z @ power) / len(z), rel=1e-9)
            power = operator.matrix @ power


def test_the_density_of_a_llama_is_that_of_its_eigenvalues() -> None:
    density = spectral_density(Dense(dense_hessian()), samples=6, steps=25)
    values = torch.linalg.eigvalsh(dense_hessian())
    for statistic in (torch.square, lambda x: torch.exp(-x.square())):
        found = density.mean(statistic)
        assert abs(found.value - float(statistic(values).mean())) < 3 * found.error
    above = density.mean(lambda nodes: (nodes > 1.0).double())
    assert abs(above.value - float((values > 1.0).double().mean())) < 3 * above.error
    grid = torch.linspace(-2, 2, 9, dtype=torch.float64)
    curve, error = density.smoothed(grid, width=0.5)
    normal = torch.distributions.Normal(values, 0.5)
    expected = torch.stack([normal.log_prob(x).exp().mean() for x in grid])
    assert ((curve - expected).abs() < 4 * error + 1e-3).all()


def test_a_single_sample_has_no_error() -> None:
    assert math.isnan(trace(Dense(torch.eye(3)), samples=1).error)
    density = spectral_density(Dense(torch.eye(3)), samples=1, steps=2)
    assert density.smoothed(torch.zeros(1, dtype=torch.float64), width=1.0)[1].isnan().all()
