"""Trace and spectral density, compared with the dense Hessian within their standard errors."""

import math

import pytest
import torch

from llama_c4.dynamics.estimators.spectrum import Estimate, spectral_density
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import MatVec, random_signs
from llama_c4.dynamics.objective import Objective
from tests.dynamics.cases import Dense, dense_hessian, ragged_set, trained_llama


def estimate_trace(operator: MatVec, *, samples: int) -> Estimate:
    """Estimate tr A as D times the mean eigenvalue. One Lanczos step gives z'Az / D exactly."""
    density = spectral_density(operator, samples=samples, steps=1)
    return density.mean(lambda nodes: operator.size * nodes)


def test_trace_matches_dense_hessian() -> None:
    estimate = estimate_trace(DoubleBackward(Objective(trained_llama(), ragged_set())), samples=20)
    assert abs(estimate.value - float(dense_hessian().trace())) < 3 * estimate.error


def test_trace_error_matches_hutchinson_variance() -> None:
    """The variance is 2 Σ_(i≠j) a_ij², which is zero for a diagonal matrix."""
    matrix = dense_hessian()
    off = matrix - torch.diag(matrix.diagonal())
    samples = 500
    expected = math.sqrt(2 * float(off.square().sum()) / samples)
    assert estimate_trace(Dense(matrix), samples=samples).error == pytest.approx(expected, rel=0.2)
    exact = estimate_trace(Dense(torch.diag(torch.arange(5.0, dtype=torch.float64))), samples=3)
    assert (exact.value, exact.error) == pytest.approx((10.0, 0.0))


def test_quadrature_is_exact_for_polynomials() -> None:
    """With k = 5 steps, it is exact up to degree 2k - 1 for each sample z."""
    operator = Dense(dense_hessian())
    density = spectral_density(operator, samples=2, steps=5)
    for index, (nodes, weights) in enumerate(density.samples):
        z = random_signs(operator, 0, index)
        power = z.clone()
        for degree in range(10):
            assert float(weights @ nodes**degree) == pytest.approx(float(z @ power) / len(z), rel=1e-9)
            power = operator.matrix @ power


def test_density_matches_dense_eigenvalues() -> None:
    density = spectral_density(Dense(dense_hessian()), samples=6, steps=25)
    values = torch.linalg.eigvalsh(dense_hessian())
    for statistic in (torch.square, lambda x: torch.exp(-x.square())):
        estimate = density.mean(statistic)
        assert abs(estimate.value - float(statistic(values).mean())) < 3 * estimate.error
    above = density.mean(lambda nodes: (nodes > 1.0).double())
    assert abs(above.value - float((values > 1.0).double().mean())) < 3 * above.error
    grid = torch.linspace(-2, 2, 9, dtype=torch.float64)
    curve, error = density.smooth(grid, width=0.5)
    normal = torch.distributions.Normal(values, 0.5)
    expected = torch.stack([normal.log_prob(x).exp().mean() for x in grid])
    assert ((curve - expected).abs() < 4 * error + 1e-3).all()


def test_a_single_sample_has_no_error() -> None:
    assert math.isnan(estimate_trace(Dense(torch.eye(3)), samples=1).error)
    density = spectral_density(Dense(torch.eye(3)), samples=1, steps=2)
    assert density.smooth(torch.zeros(1, dtype=torch.float64), width=1.0)[1].isnan().all()
