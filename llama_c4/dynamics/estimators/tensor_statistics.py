"""Norms, cosine similarities, norm ratios and singular values of weights, gradients and updates.

cos(a, b) = <a, b> / (|a| |b|) and ratio(a, b) = |a| / |b|. Inner products are additive over tensors, so the per-tensor
values also give the values of a parameter block (such as a layer) or the whole model. The cosine of a zero vector is
NaN, never 0.

Gradient noise biases the cosine of two mini-batch gradients: for equal true gradients and batches of B tokens, the
expected cosine is 1 / (1 + B_simple / B), where B_simple is the gradient noise scale (see `gradient_noise`). Full-batch
gradients have no such bias.

Singular values are computed by SVD in float64. Half precision has a noise floor of 2^-9 |A| / sqrt(min(m, n)), below
which they are meaningless, and the eigenvalues of A'A would lose singular values below the square root of the machine
epsilon. Muon-style updates are nearly orthogonal by construction, so their effective rank shows only how well the
optimizer orthogonalizes, and nothing about training dynamics.

Notation: D = number of parameters, m = rows, n = columns.
"""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, Partition, block_dots, by_tensor

QUANTILES = (0.01, 0.05, 0.25, 0.5, 0.75, 0.95, 0.99)


def tensor_dots(layout: FlatLayout, a: Tensor, b: Tensor) -> dict[str, float]:
    """Compute <a, b> for each tensor of two flat vectors [D]."""
    return block_dots(layout, by_tensor(layout), a, b)


def sum_by_block(dots: Mapping[str, float], partition: Partition) -> dict[str, float]:
    """Sum per-tensor inner products over each block of a partition."""
    return {block: math.fsum(dots[name] for name in names) for block, names in partition.items()}


def cosine(ab: float, aa: float, bb: float) -> float:
    """Compute <a, b> / sqrt(<a, a> <b, b>), or NaN if a or b is zero."""
    # Take the roots first: the product of two small squared norms could underflow.
    norms = math.sqrt(aa) * math.sqrt(bb)
    return ab / norms if norms else math.nan


def ratio(aa: float, bb: float) -> float:
    """Compute sqrt(<a, a> / <b, b>), or NaN if b is zero."""
    return math.sqrt(aa) / math.sqrt(bb) if bb else math.nan


@dataclass(frozen=True)
class SingularValueSummary:
    """Summary of the singular values σ, with p = σ / Σ σ. The ranks of a zero matrix are NaN.

    Attributes:
        largest: max σ.
        smallest: min σ.
        frobenius: sqrt(Σ σ²).
        nuclear: Σ σ.
        stable_rank: Σ σ² / σ_1².
        effective_rank: exp(-Σ p log p) (Roy and Vetterli 2007).
        participation_ratio: (Σ σ²)² / Σ σ⁴.
        quantiles: Quantiles of σ at `QUANTILES`, linearly interpolated.
    """

    largest: float
    smallest: float
    frobenius: float
    nuclear: float
    stable_rank: float
    effective_rank: float
    participation_ratio: float
    quantiles: tuple[float, ...]

    def to_scalars(self) -> dict[str, float]:
        """Return the statistics by name, with quantiles named like `quantile_05`."""
        scalars = {name: value for name, value in asdict(self).items() if name != "quantiles"}
        names = [f"quantile_{round(100 * q):02d}" for q in QUANTILES]
        return scalars | dict(zip(names, self.quantiles, strict=True))


def singular_values(matrix: Tensor) -> Tensor:
    """Compute the singular values of a matrix [..., m, n] in descending order, [..., min(m, n)] float64."""
    return torch.linalg.svdvals(matrix.detach().double())


def summarize(values: Tensor) -> SingularValueSummary:
    """Summarize singular values [min(m, n)], given in descending order."""
    values = values.double()
    total = float(values.sum())
    sum_squares = float(values.square().sum())
    largest = float(values[0])

    stable_rank = participation_ratio = entropy = math.nan
    if largest:
        relative = values / largest  # normalize so that the powers do not underflow
        stable_rank = float(relative.square().sum())
        participation_ratio = stable_rank**2 / float(relative.pow(4).sum())
    if total:
        p = values / total
        entropy = -float(torch.special.xlogy(p, p).sum())  # xlogy defines 0 log 0 = 0

    quantiles = torch.quantile(values, torch.tensor(QUANTILES, dtype=torch.float64, device=values.device))
    return SingularValueSummary(
        largest=largest,
        smallest=float(values[-1]),
        frobenius=math.sqrt(sum_squares),
        nuclear=total,
        stable_rank=stable_rank,
        effective_rank=math.exp(entropy),
        participation_ratio=participation_ratio,
        quantiles=tuple(quantiles.tolist()),
    )
