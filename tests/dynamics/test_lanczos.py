"""Lanczos against dense eigenvalues: extremes, spurious copies, residuals, resuming and warm starts."""

import io
import math

import pytest
import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import by_layer
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.lanczos import Lanczos, extreme_eigenvalues, start_vector
from llama_c4.dynamics.linear_operators import DiagonalBlock
from llama_c4.dynamics.objective import Objective
from tests.dynamics.cases import Dense, dense_hessian, ragged_set, trained_llama


def with_spectrum(values: Tensor, *, seed: int = 0) -> Dense:
    """Build a dense symmetric operator with these eigenvalues."""
    rng = torch.Generator().manual_seed(seed)
    basis = torch.linalg.qr(torch.randn(len(values), len(values), generator=rng, dtype=torch.float64)).Q
    return Dense(basis @ torch.diag(values.double()) @ basis.T)


class Diagonal(Dense):
    """A diagonal matrix of any size."""

    def __call__(self, vector: Tensor) -> Tensor:
        self.products += 1
        return self.matrix * vector


def test_extremes_match_dense_hessian() -> None:
    operator = DoubleBackward(Objective(trained_llama(), ragged_set()))
    with operator.graphs_kept():
        extremes, vectors = extreme_eigenvalues(operator, top=2, bottom=2, tolerance=1e-6)
    expected = torch.linalg.eigvalsh(dense_hessian())
    assert extremes.is_converged and extremes.products < 60 and extremes.asymmetry < 1e-13
    assert [r.value for r in extremes.top] == pytest.approx(expected[[-1, -2]].tolist(), rel=1e-8)
    assert [r.value for r in extremes.bottom] == pytest.approx(expected[[0, 1]].tolist(), rel=1e-8)
    for ritz, vector in zip((*extremes.top, *extremes.bottom), vectors, strict=True):
        assert float((dense_hessian() @ vector - ritz.value * vector).norm()) == pytest.approx(ritz.residual, rel=1e-3)
        assert float(vector.norm()) == pytest.approx(1, rel=1e-12)


def test_float32_products_give_the_top_to_six_digits() -> None:
    operator = DoubleBackward(Objective(trained_llama(torch.float32), ragged_set()))
    extremes, _ = extreme_eigenvalues(operator, bottom=0)
    assert extremes.top[0].value == pytest.approx(float(torch.linalg.eigvalsh(dense_hessian())[-1]), rel=2e-6)


def test_block_extremes_match_dense_block() -> None:
    objective = Objective(trained_llama(), ragged_set())
    layout = objective.layout
    names = by_layer(layout)["layers.0"]
    inside = layout.masked(torch.ones(layout.size, dtype=torch.float64), names).bool()
    extremes, _ = extreme_eigenvalues(DiagonalBlock(DoubleBackward(objective), layout, names), tolerance=1e-5)
    expected = torch.linalg.eigvalsh(dense_hessian()[inside][:, inside])
    assert extremes.top[0].value == pytest.approx(float(expected[-1]), rel=1e-8)
    assert extremes.bottom[0].value == pytest.approx(float(expected[0]), rel=1e-8)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
def test_degenerate_spectrum_has_no_spurious_eigenvalues(dtype: torch.dtype) -> None:
    """For {100, 99.9, 1 × 5000, -3}, only the eigenspace of 1 remains after four steps."""
    operator = Diagonal(torch.tensor([100, 99.9, -3, *[1.0] * 5000], dtype=dtype))
    extremes, _ = extreme_eigenvalues(operator, top=100, bottom=1, tolerance=0, max_products=100)
    first, second, *ones, last = [r.value for r in extremes.top]
    # Rounding shifts every eigenvalue by a few ULPs of the largest, depending on torch's summation order.
    error = 100 * (1e-11 if dtype == torch.float64 else 1e-5)
    assert [first, second, last] == pytest.approx([100, 99.9, -3], rel=0, abs=error)
    assert ones == pytest.approx([1.0] * len(ones), rel=0, abs=error) and len(ones) <= 3


def test_long_iteration_has_no_spurious_eigenvalues() -> None:
    """Long after convergence, each top eigenvalue still appears once and the basis is orthonormal."""
    values = torch.tensor([100, 99.9, -3, *torch.linspace(0, 1, 1000).tolist()], dtype=torch.float64)
    operator = Diagonal(values)
    lanczos = Lanczos(operator, start_vector(operator, seed=0), capacity=150)
    while not lanczos.is_exhausted:
        lanczos.advance()
    extremes = lanczos.estimate_extremes(top=3, bottom=1, tolerance=1e-9)
    assert [r.value for r in extremes.top[:2]] == pytest.approx([100, 99.9], rel=1e-12)
    assert extremes.top[2].value < 1 + 1e-9 and extremes.bottom[0].value == pytest.approx(-3, rel=1e-12)
    basis = lanczos.state_dict()["basis"]
    assert float((basis @ basis.T - torch.eye(len(basis))).abs().max()) < 1e-13


def test_extremes_are_ordered_by_signed_value() -> None:
    extremes, _ = extreme_eigenvalues(with_spectrum(torch.tensor([-50.0, -1, 0, 1, 2, 3])), top=1, bottom=1)
    assert (extremes.top[0].value, extremes.bottom[0].value) == pytest.approx((3, -50), rel=1e-6)


def test_residual_and_error_estimate_bound_the_true_error() -> None:
    values = torch.cat([torch.linspace(0, 1, 200), torch.tensor([1.5, 2.0])]).double()
    operator = with_spectrum(values)
    lanczos = Lanczos(operator, start_vector(operator, seed=1), capacity=40)
    for _ in range(25):
        lanczos.advance()
        top = lanczos.estimate_extremes(top=1, bottom=0, tolerance=1e-3).top[0]
        assert float((values - top.value).abs().min()) <= top.residual + 1e-12
        if top.residual < 0.1:
            assert 2.0 - top.value <= 1.5 * top.error + 1e-12
    assert top.error < 1e-10


def test_saved_iteration_resumes_bit_exactly() -> None:
    operator = with_spectrum(torch.linspace(-1, 3, 60))
    start = start_vector(operator, seed=0)
    uninterrupted, first, second = (Lanczos(operator, start, capacity=20) for _ in range(3))
    for _ in range(15):
        uninterrupted.advance()
    for _ in range(7):
        first.advance()
    torch.save(first.state_dict(), file := io.BytesIO())
    file.seek(0)
    second.load_state_dict(torch.load(file, weights_only=True))
    for _ in range(8):
        second.advance()
    counts = {"top": 3, "bottom": 3}
    assert second.estimate_extremes(**counts, tolerance=1e-3) == uninterrupted.estimate_extremes(
        **counts, tolerance=1e-3
    )
    assert all(map(torch.equal, second.vectors(**counts), uninterrupted.vectors(**counts), strict=True))
    with pytest.raises(ValueError, match="does not fit"):
        Lanczos(operator, start, capacity=5).load_state_dict(first.state_dict())


def test_warm_start_saves_products_and_finds_new_eigenvalues() -> None:
    rng = torch.Generator().manual_seed(3)
    values = torch.cat([torch.rand(300, generator=rng), torch.tensor([1.2, 1.3])]).double()
    before = with_spectrum(values)
    _, warm_start = extreme_eigenvalues(before, top=2, bottom=0, tolerance=1e-6)
    change = torch.randn(302, 302, generator=rng, dtype=torch.float64) * 1e-4
    after = Dense(before.matrix + change + change.T)
    cold, _ = extreme_eigenvalues(after, top=2, bottom=0, tolerance=1e-4)
    warm, _ = extreme_eigenvalues(after, top=2, bottom=0, tolerance=1e-4, known=warm_start)
    assert warm.products < cold.products
    basis = torch.linalg.eigh(before.matrix).eigenvectors
    with_new_top = Dense(before.matrix + 2 * torch.outer(basis[:, 7], basis[:, 7]))
    extremes, _ = extreme_eigenvalues(with_new_top, known=warm_start)
    assert extremes.top[0].value == pytest.approx(float(torch.linalg.eigvalsh(with_new_top.matrix)[-1]), rel=1e-6)


def test_asymmetry_measures_operator_noise() -> None:
    symmetric = with_spectrum(torch.linspace(0, 1, 100))
    noise = 1e-3 * torch.randn(100, 100, generator=torch.Generator().manual_seed(0), dtype=torch.float64) / 10
    assert extreme_eigenvalues(symmetric)[0].asymmetry < 1e-14
    assert 1e-5 < extreme_eigenvalues(Dense(symmetric.matrix + noise))[0].asymmetry < 1e-2


def test_non_finite_product_and_exhausted_iteration_raise() -> None:
    operator = Dense(torch.eye(3, dtype=torch.float64) * math.nan)
    with pytest.raises(FloatingPointError, match="product 1"):
        extreme_eigenvalues(operator)
    lanczos = Lanczos(Dense(torch.eye(3)), torch.ones(3), capacity=5)
    lanczos.advance()
    assert lanczos.is_exhausted
    with pytest.raises(ValueError, match="exhausted"):
        lanczos.advance()
