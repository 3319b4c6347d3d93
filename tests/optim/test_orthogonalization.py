"""Orthogonalization iterations against their published output ranges and against the SVD."""

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from llama_c4.optim.muon import ANVIL_MARGINS
from llama_c4.optim.orthogonalization import (
    ANVIL_COEFFICIENTS,
    NEWTON_SCHULZ,
    POLAR_EXPRESS,
    Coefficients,
    normalize_frobenius,
    orthogonalize,
    transpose_if_tall,
)

# (steps, output range for σ in [3e-3, 1 / margin], slope at 0)
ENVELOPES = {
    "newton_schulz": ((NEWTON_SCHULZ,) * 5, (0.682, 1.202), 485),
    "polar_express": (POLAR_EXPRESS, (0.859, 1.141), 989),
    "anvil": (ANVIL_COEFFICIENTS, (0.99507, 1.00040), 643.13),
}
SIGMA = torch.logspace(-2.5228787452803376, 0, 200_001, dtype=torch.float64)  # from 3e-3


def composite(steps: Sequence[Coefficients], sigma: Tensor) -> list[Tensor]:
    """Return σ after each step."""
    iterates = []
    for a, b, c in steps:
        sigma = a * sigma + b * sigma**3 + c * sigma**5
        iterates.append(sigma)
    return iterates


@pytest.mark.parametrize("name", ENVELOPES)
def test_iteration_stays_in_its_published_range(name: str) -> None:
    steps, (low, high), slope = ENVELOPES[name]
    margin = {"polar_express": 1.02, "anvil": 1.05}.get(name, 1.0)
    at_end = composite(steps, SIGMA[SIGMA.le(1 / margin)])[-1]
    digits = 2e-5 if name == "anvil" else 5e-4
    assert float(at_end.min()) == pytest.approx(low, abs=digits)
    assert float(at_end.max()) == pytest.approx(high, abs=digits)
    product = torch.tensor([a for a, _, _ in steps], dtype=torch.float64).prod()
    assert float(product) == pytest.approx(slope, abs=0.5 if name != "anvil" else 5e-3)


def test_anvil_matches_worked_values() -> None:
    expected = {
        1e-4: 0.0642500789, 1e-3: 0.5845411790, 3e-3: 0.9950671986, 0.01: 1.0002668629, 0.1: 0.9995997659,
        0.5: 1.0001504636, 0.9: 1.0000995951, 1 / 1.05: 1.0004013909,
    }  # fmt: skip
    sigma = torch.tensor(list(expected), dtype=torch.float64)
    assert composite(ANVIL_COEFFICIENTS, sigma)[-1].tolist() == pytest.approx(list(expected.values()), abs=6e-11)
    assert orthogonalize(sigma.diag()[None], ANVIL_COEFFICIENTS, dtype=torch.float64)[
        0
    ].diag().tolist() == pytest.approx(list(expected.values()), abs=6e-11)


@pytest.mark.slow
def test_the_largest_intermediate_of_anvil_is_small() -> None:
    sigma = torch.linspace(0, 1 / 1.05, 400_001, dtype=torch.float64)
    assert max(float(s.abs().max()) for s in composite(ANVIL_COEFFICIENTS, sigma)) == pytest.approx(1.532, abs=1e-3)


def test_anvil_diverges_beyond_its_margin() -> None:
    inside, outside = torch.tensor([1 / 1.05, 0.98], dtype=torch.float64)
    assert abs(float(composite(ANVIL_COEFFICIENTS, inside)[-1]) - 1) < 5e-3
    assert float(composite(ANVIL_COEFFICIENTS, outside)[-1].abs()) > 1e3


@pytest.mark.parametrize("shape", [(6, 6), (4, 9), (9, 4), (1, 5), (5, 1)])
@pytest.mark.parametrize("name", ENVELOPES)
def test_matmuls_transform_singular_values_and_keep_singular_vectors(name: str, shape: tuple[int, int]) -> None:
    steps = ENVELOPES[name][0]
    random = torch.Generator().manual_seed(3)
    matrices = torch.randn(3, *shape, generator=random, dtype=torch.float64)
    stack = torch.stack([transpose_if_tall(m, m) for m in matrices])
    results = orthogonalize(normalize_frobenius(stack, margin=1.05, eps=0.0), steps, dtype=torch.float64)
    for matrix, result in zip(matrices, results, strict=True):
        left, sigma, right = torch.linalg.svd(matrix / (1.05 * matrix.norm()), full_matrices=False)
        expected = left @ torch.diag(composite(steps, sigma)[-1]) @ right
        torch.testing.assert_close(transpose_if_tall(result, matrix), expected, rtol=1e-11, atol=1e-12)


@pytest.mark.parametrize(("dtype", "worst"), [(torch.float32, 2e-5), (torch.bfloat16, 0.08)])
def test_low_precision_stays_close_to_float64(dtype: torch.dtype, worst: float) -> None:
    random = torch.Generator().manual_seed(4)
    x = normalize_frobenius(torch.randn(2, 24, 48, generator=random, dtype=torch.float64), margin=1.05, eps=0.0)
    exact, rounded = (orthogonalize(x, ANVIL_COEFFICIENTS, dtype=d) for d in (torch.float64, dtype))
    assert rounded.dtype == torch.float64
    assert float(torch.linalg.matrix_norm(exact - rounded, ord=2).max()) < worst


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_rank_one_matrix_does_not_diverge_under_rounding(dtype: str) -> None:
    for seed in range(100):
        random = torch.Generator().manual_seed(seed)
        x = torch.randn(1, 16, 1, generator=random) @ torch.randn(1, 1, 16, generator=random)
        x = normalize_frobenius(x, margin=ANVIL_MARGINS[dtype], eps=1e-6)
        results = orthogonalize(x, ANVIL_COEFFICIENTS, dtype=getattr(torch, dtype))
        assert float(torch.linalg.matrix_norm(results, ord=2).max()) < 1.02
