"""Summaries of matrices with chosen singular values."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch

from llama_c4.dynamics.estimators.singular_values import QUANTILES, singular_values, summarize


def with_values(*values: float, rows: int = 6) -> torch.Tensor:
    random = torch.Generator().manual_seed(0)
    left = torch.linalg.qr(torch.randn(rows, len(values), generator=random, dtype=torch.float64))[0]
    right = torch.linalg.qr(torch.randn(len(values), len(values), generator=random, dtype=torch.float64))[0]
    return left * torch.tensor(values, dtype=torch.float64) @ right


def test_a_matrix_with_known_values() -> None:
    found = summarize(singular_values(with_values(4.0, 2.0, 1.0, 1.0)))
    assert (found.largest, found.smallest) == (pytest.approx(4), pytest.approx(1))
    assert (found.frobenius, found.nuclear) == (pytest.approx(math.sqrt(22)), pytest.approx(8))
    assert found.stable_rank == pytest.approx(22 / 16)
    assert found.effective_rank == pytest.approx(2 ** (0.5 * 1 + 0.25 * 2 + 2 * 0.125 * 3))
    assert found.participation_ratio == pytest.approx(22**2 / (256 + 16 + 1 + 1))
    assert found.quantiles == pytest.approx(tuple(np.quantile([4, 2, 1, 1], QUANTILES)))
    assert found.numbers()["quantile_50"] == pytest.approx(1.5)


def test_an_orthogonal_matrix_has_all_its_ranks() -> None:
    found = summarize(singular_values(with_values(*[3.0] * 5)))
    assert (found.stable_rank, found.effective_rank, found.participation_ratio) == pytest.approx((5, 5, 5))


def test_small_values_in_a_float32_matrix_are_not_lost() -> None:
    """The eigenvalues of A'A in float32 would end at 3e-4."""
    matrix = torch.diag(torch.tensor([1.0, 1e-5]))
    assert singular_values(matrix)[1].item() == pytest.approx(1e-5, rel=1e-6)


def test_tiny_gradients_have_ranks_and_a_zero_matrix_has_none() -> None:
    assert summarize(singular_values(with_values(2.0, 2.0) * 1e-150)).participation_ratio == pytest.approx(2)
    zero = summarize(singular_values(torch.zeros(3, 2)))
    assert zero.frobenius == 0
    assert all(map(math.isnan, (zero.stable_rank, zero.effective_rank, zero.participation_ratio)))
