"""Line probe: the loss along an update, φ(a) = L(θ + a u) - L(θ), at a few multiples a of the step u.

The loss is measured on the probe set. Every value of a uses the same sequences, and per-token
losses are summed in float64, so the loss at θ cancels exactly in the differences. Sequences are the independent samples
for standard errors. The error of a fitted quantity is estimated by fitting the even and the odd sequences separately.

φ is not a parabola, and a quadratic fit misplaces the minimum of a cubic. `fit` is therefore used with degree 3 or 4
and reports its residual. The search for the minimum is limited to the measured range, from a = 0 to the last point.

Notation: D = number of parameters.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import Tensor

from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.dynamics.flat_params import Partition
from llama_c4.dynamics.objective import Objective, SplitHalf
from llama_c4.dynamics.passes import PassResult

STEP_MULTIPLES = (0.25, 0.5, 0.75, 1.0, 1.5, 2.0)
"""Step multiples a at which the loss is evaluated, in addition to 0."""

TokenLosses = Callable[[Tensor, Tensor], Tensor]
"""(tokens, targets) → per-token losses, all of the same shape. Values at ignored targets are arbitrary."""


@dataclass(frozen=True)
class LineFit:
    """Polynomial fit to φ, constrained to φ(0) = 0.

    Attributes:
        coefficients: Coefficients of a, a², …
        residual: RMS residual at the measured points, in nats per token.
        end: Largest measured a.
    """

    coefficients: tuple[float, ...]
    residual: float
    end: float

    @property
    def slope(self) -> float:
        """φ'(0) = g'u."""
        return self.coefficients[0]

    @property
    def curvature(self) -> float:
        """φ''(0) = u'Hu."""
        return 2 * self.coefficients[1]

    @property
    def is_ascent(self) -> bool:
        """True if φ does not decrease at 0, in which case the stability ratio is undefined."""
        return self.slope >= 0

    @property
    def is_beyond_grid(self) -> bool:
        """True if φ is lowest at the last point, which suggests that its minimum is outside the measured range."""
        return self.a_star == self.end

    @property
    def stability_ratio(self) -> float:
        """Stability ratio u'Hu / (-2 g'u) at θ; NaN for an ascent. Above 1, a quadratic model predicts a higher loss.

        The ratio is more accurate when computed from a gradient and a Hessian-vector product.
        """
        return math.nan if self.is_ascent else self.curvature / (-2 * self.slope)

    @property
    def a_star(self) -> float:
        """Minimizer of φ in [0, end]."""
        polynomial = np.polynomial.Polynomial((0.0, *self.coefficients))
        roots = polynomial.deriv().roots()
        real_roots = roots[np.abs(roots.imag) < 1e-9].real
        stationary_points = [float(a) for a in real_roots if 0 < a < self.end]
        return min([0.0, *stationary_points, self.end], key=polynomial)


@dataclass(frozen=True, eq=False)
class Line:
    """Loss differences measured along a line.

    Attributes:
        points: Step multiples a, excluding 0, [points].
        differences: Loss at a minus loss at 0, summed over each sequence's tokens, [points, sequences] float64.
        num_targets: Number of tokens that each sequence contributes to the loss, [sequences].
    """

    points: np.ndarray
    differences: np.ndarray
    num_targets: np.ndarray

    @property
    def changes(self) -> np.ndarray:
        """φ(a), [points], nats per token."""
        return self.differences.sum(axis=1) / self.num_targets.sum()

    @property
    def errors(self) -> np.ndarray:
        """Standard errors of `changes` across sequences, [points]; NaN for a single sequence."""
        return paired_errors(self.differences, self.num_targets)

    def fit(self, degree: int) -> LineFit:
        """Fit a polynomial through the origin by least squares."""
        powers = self.points[:, None] ** np.arange(1, degree + 1)  # [points, degree]
        coefficients = np.linalg.lstsq(powers, self.changes, rcond=None)[0]
        residuals = powers @ coefficients - self.changes
        rms_residual = math.sqrt(float(np.mean(residuals**2)))
        return LineFit(tuple(map(float, coefficients)), rms_residual, end=float(self.points[-1]))

    def split_half(self, statistic: Callable[[Line], float]) -> SplitHalf:
        """Evaluate a statistic on all sequences and on the even and odd halves, which give its error."""
        even = Line(self.points, self.differences[:, 0::2], self.num_targets[0::2])
        odd = Line(self.points, self.differences[:, 1::2], self.num_targets[1::2])
        return SplitHalf(statistic(self), statistic(even), statistic(odd))


def paired_errors(differences: np.ndarray, num_targets: np.ndarray) -> np.ndarray:
    """Compute the standard error of the ratio estimator Σ d / Σ n over sequences.

    Args:
        differences: Summed loss difference d of each sequence, [..., sequences].
        num_targets: Number of tokens n in each sequence, [sequences].
    """
    num_sequences = len(num_targets)
    total_tokens = num_targets.sum()
    if num_sequences < 2:
        return np.full(differences.shape[:-1], math.nan)
    mean = differences.sum(axis=-1, keepdims=True) / total_tokens
    squared_residuals = ((differences - mean * num_targets) ** 2).sum(axis=-1)
    return np.sqrt(squared_residuals * num_sequences / (num_sequences - 1)) / total_tokens


def probe_line(
    objective: Objective, direction: Tensor, losses: TokenLosses, *, points: Sequence[float] = STEP_MULTIPLES
) -> Line:
    """Measure φ along a direction. The weights are perturbed in place and restored bit-exactly.

    Args:
        objective: Provides the weights θ and the probe set.
        direction: u, [D]: the update of the master weights (not of a half-precision copy).
        losses: Computes per-token losses with the objective's model; usually `model.token_losses`.
        points: Step multiples a, positive and increasing.
    """
    with objective.moving() as move:
        initial_sums = _sum_sequence_losses(objective, losses)
        shifted_sums = []
        for a in points:
            move(direction, a)
            shifted_sums.append(_sum_sequence_losses(objective, losses))

    token_counts = [(batch.targets != IGNORE_INDEX).sum(dim=-1).flatten() for batch in objective.probe_set.batches]
    return Line(
        points=np.asarray(points, dtype=np.float64),
        differences=np.stack(shifted_sums) - initial_sums,
        num_targets=torch.cat(token_counts).cpu().numpy(),
    )


def _sum_sequence_losses(objective: Objective, losses: TokenLosses) -> np.ndarray:
    """Compute the summed loss of each sequence at the current weights, [sequences] float64."""
    _, sums = objective.passes.run(partial(_sum_batch_losses, losses), objective.probe_set.batches)
    return np.concatenate(sums)


@torch.no_grad()
def _sum_batch_losses(losses: TokenLosses, batches: Sequence[Batch]) -> PassResult:
    sums = []
    for batch in batches:
        token_losses = losses(batch.tokens, batch.targets).double()
        token_losses = token_losses.masked_fill(batch.targets == IGNORE_INDEX, 0)
        sums.append(token_losses.sum(dim=-1).flatten())
    return None, [batch_sums.cpu().numpy() for batch_sums in sums]


@dataclass(frozen=True)
class BlockChanges:
    """Loss changes φ(1), in nats per token, from updating parameter blocks separately and jointly.

    Attributes:
        blocks: Loss change for each block when only that block is updated.
        joint: Loss change when all blocks are updated.
        interaction: Sum of the per-block changes minus the joint change; 0 if the blocks do not interact.
        errors: Standard errors, keyed by block name, "joint" and "interaction".
    """

    blocks: dict[str, float]
    joint: float
    interaction: float
    errors: dict[str, float]


def probe_blocks(objective: Objective, direction: Tensor, losses: TokenLosses, partition: Partition) -> BlockChanges:
    """Measure the loss change from updating one parameter block at a time. See `probe_line` for the arguments."""
    lines: Mapping[str, Line] = {
        block: probe_line(objective, objective.layout.masked(direction, names), losses, points=(1.0,))
        for block, names in partition.items()
    }
    joint = probe_line(objective, direction, losses, points=(1.0,))

    block_differences = np.concatenate([line.differences for line in lines.values()])  # [blocks, sequences]
    interaction = block_differences.sum(axis=0) - joint.differences[0]  # [sequences]

    errors = {block: float(line.errors[0]) for block, line in lines.items()}
    errors["joint"] = float(joint.errors[0])
    errors["interaction"] = float(paired_errors(interaction, joint.num_targets))
    return BlockChanges(
        blocks={block: float(line.changes[0]) for block, line in lines.items()},
        joint=float(joint.changes[0]),
        interaction=float(interaction.sum() / joint.num_targets.sum()),
        errors=errors,
    )
