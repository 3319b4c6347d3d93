"""Singular values of a matrix in a few numbers.

Computed in float64: half precision has a noise floor of 2^-9 |A| / sqrt(min(m, n)), below which its singular values say
nothing, and the eigenvalues of A'A lose what lies below the root of the precision. An update of Muon's family is nearly
orthogonal by construction, so its effective rank is a test of the optimizer and no finding.

Letters: m, n rows and columns.
"""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass

import torch
from torch import Tensor

QUANTILES = (0.01, 0.05, 0.25, 0.5, 0.75, 0.95, 0.99)


@dataclass(frozen=True)
class SingularValueSummary:
    """With σ the singular values and p = σ / Σ σ; the ranks of a zero matrix are NaN.

    Attributes:
        largest, smallest: σ_1 and σ_K.
        frobenius: sqrt(Σ σ²).
        nuclear: Σ σ.
        stable_rank: Σ σ² / σ_1².
        effective_rank: exp(-Σ p log p) (Roy and Vetterli 2007).
        participation_ratio: (Σ σ²)² / Σ σ⁴.
        quantiles: Of σ at `QUANTILES`, between neighbours by linear interpolation.
    """

    largest: float
    smallest: float
    frobenius: float
    nuclear: float
    stable_rank: float
    effective_rank: float
    participation_ratio: float
    quantiles: tuple[float, ...]

    def numbers(self) -> dict[str, float]:
        """Name → value; quantiles as `quantile_05`."""
        plain = {name: value for name, value in asdict(self).items() if name != "quantiles"}
        names = [f"quantile_{round(100 * q):02d}" for q in QUANTILES]
        return plain | dict(zip(names, self.quantiles, strict=True))


def singular_values(matrix: Tensor) -> Tensor:
    """σ of a matrix [..., m, n], falling, [..., min(m, n)] float64."""
    return torch.linalg.svdvals(matrix.detach().double())


def summarize(values: Tensor) -> SingularValueSummary:
    """Summarize singular values [min(m, n)], falling."""
    values = values.double()
    total, squares = float(values.sum()), float(values.square().sum())
    largest = float(values[0])
    relative = values / largest if largest else values  # powers of small values must not vanish
    fourth = float(relative.pow(4).sum())
    # 0 log 0 = 0
    entropy = -float(torch.special.xlogy(values / total, values / total).sum()) if total else math.nan
    quantiles = torch.quantile(values, torch.tensor(QUANTILES, dtype=torch.float64, device=values.device))
    return SingularValueSummary(
        largest=largest,
        smallest=float(values[-1]),
        frobenius=math.sqrt(squares),
        nuclear=total,
        stable_rank=float(relative.square().sum()) if largest else math.nan,
        effective_rank=math.exp(entropy),
        participation_ratio=float(relative.square().sum()) ** 2 / fourth if largest else math.nan,
        quantiles=tuple(quantiles.tolist()),
    )
