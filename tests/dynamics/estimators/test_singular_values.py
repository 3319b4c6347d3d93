"""Summaries of matrices with chosen singular values."""

import math

import numpy as np
import pytest
import torch

from llama_c4.dynamics.estimators.tensor_statistics import QUANTILES, singular_values, summarize


def with_values(*values: float, rows: int = 6) -> torch.Tensor:
    rng = torch.Generator().manual_seed(0)
    left = torch.linalg.qr(torch.randn(rows, len(values), generator=rng, dtype=torch.float64))[0]
    right = torch.linalg.qr(torch.randn(len(values), len(values), generator=rng, dtype=torch.float64))[0]
    return left * torch.tensor(values, dtype=torch.float64) @ right


def test_summary_matches_known_singular_values() -> None:
    summary = summarize(singular_values(with_values(4.0, 2.0, 1.0, 1.0)))
    assert (summary.largest, summary.smallest) == (pytest.approx(4), pytest.approx(1))
    assert (summary.frobenius, summary.nuclear) == (pytest.approx(math.sqrt(22)), pytest.approx(8))
    assert summary.stable_rank == pytest.approx(22 / 16)
    assert summary.effective_rank == pytest.approx(2 ** (0.5 * 1 + 0.25 * 2 + 2 * 0.125 * 3))
    assert summary.participation_ratio == pytest.approx(22**2 / (256 + 16 + 1 + 1))
    assert summary.quantiles == pytest.approx(tuple(np.quantile([4, 2, 1, 1], QUANTILES)))
    assert summary.to_scalars()["quantile_50"] == pytest.approx(1.5)


def test_orthogonal_matrix_has_full_rank_by_every_measure() -> None:
    summary = summarize(singular_values(with_values(*[3.0] * 5)))
    assert (summary.stable_rank, summary.effective_rank, summary.participation_ratio) == pytest.approx((5, 5, 5))


def test_small_values_in_a_float32_matrix_are_not_lost() -> None:
    """The eigenvalues of A'A in float32 would lose singular values below 3e-4."""
    matrix = torch.diag(torch.tensor([1.0, 1e-5]))
    assert singular_values(matrix)[1].item() == pytest.approx(1e-5, rel=1e-6)


def test_ranks_are_finite_for_tiny_matrix_and_nan_for_zero() -> None:
    assert summarize(singular_values(with_values(2.0, 2.0) * 1e-150)).participation_ratio == pytest.approx(2)
    zero = summarize(singular_values(torch.zeros(3, 2)))
    assert zero.frobenius == 0
    assert all(map(math.isnan, (zero.stable_rank, zero.effective_rank, zero.participation_ratio)))
