"""The loss along an update: φ(a) = L(θ + a u) - L(θ) on a probe set, at a few fractions a of the step.

Differences are paired: the same sequences at both ends, every target's loss summed in float64, so what all points have
in common leaves no error. Sequences are the independent units, hence the standard errors, and the halves on which every
fitted number is computed again.

φ is no parabola: a quadratic fit puts the minimum of a cubic in the wrong place. `fit` takes degree 3 or 4 and tells
the residual. The minimum is looked for between 0 and the furthest point alone.

Letters: D parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from llama_c4.data.batch import IGNORED
from llama_c4.dynamics.flat_params import Partition
from llama_c4.dynamics.objective import Objective, SplitHalf

POINTS = (0.25, 0.5, 0.75, 1.0, 1.5, 2.0)
"""With 0, the seven points of a line probe."""

TokenLosses = Callable[[Tensor, Tensor], Tensor]
"""(tokens, targets) → loss of every target, all of one shape; anything where the target does not count."""


@dataclass(frozen=True)
class LineFit:
    """A polynomial through φ, with φ(0) = 0.

    Attributes:
        coefficients: Of a, a², …
        residual: Root mean square distance to the points, nats per target.
        end: The furthest point.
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
        """Whether φ rises at 0: the stability ratio has no meaning then."""
        return self.slope >= 0

    @property
    def is_beyond_grid(self) -> bool:
        """Whether φ is lowest at the furthest point, so that its minimum lies further out."""
        return self.a_star == self.end

    @property
    def stability_ratio(self) -> float:
        """u'Hu / (-2 g'u) at θ; NaN for an ascent. Better from gradient and Hessian product where there is one."""
        return math.nan if self.is_ascent else self.curvature / (-2 * self.slope)

    @property
    def a_star(self) -> float:
        """Where φ is lowest in [0, end]."""
        polynomial = np.polynomial.Polynomial((0.0, *self.coefficients))
        turns = polynomial.deriv().roots()
        inside = turns[np.abs(turns.imag) < 1e-9].real
        places = [0.0, *(float(a) for a in inside if 0 < a < self.end), self.end]
        return min(places, key=polynomial)


@dataclass(frozen=True, eq=False)
class Line:
    """A measured line.

    Attributes:
        points: a, without 0, [points].
        differences: Sum over the targets of a sequence of loss at a - loss at 0, [points, sequences] float64.
        num_targets: Of each sequence, [sequences].
    """

    points: np.ndarray
    differences: np.ndarray
    num_targets: np.ndarray

    @property
    def changes(self) -> np.ndarray:
        """φ(a), [points], nats per target."""
        return self.differences.sum(axis=1) / self.num_targets.sum()

    @property
    def errors(self) -> np.ndarray:
        """Standard errors of `changes` over sequences, [points]; NaN for a single one."""
        return paired_errors(self.differences, self.num_targets)

    def fit(self, degree: int) -> LineFit:
        """The polynomial of this degree through 0 with the least squares."""
        powers = self.points[:, None] ** np.arange(1, degree + 1)
        coefficients = np.linalg.lstsq(powers, self.changes, rcond=None)[0]
        residual = math.sqrt(float(np.mean((powers @ coefficients - self.changes) ** 2)))
        return LineFit(tuple(map(float, coefficients)), residual, float(self.points[-1]))

    def split_half(self, number: Callable[[Line], float]) -> SplitHalf:
        """A number of the line with its error from sequences of even and odd position."""
        halves = (Line(self.points, self.differences[:, k::2], self.num_targets[k::2]) for k in range(2))
        return SplitHalf(number(self), *map(number, halves))


def paired_errors(differences: np.ndarray, num_targets: np.ndarray) -> np.ndarray:
    """Standard error of Σ d / Σ n over sequences, that of a ratio estimator.

    Args:
        differences: d, [..., sequences].
        num_targets: n, [sequences].
    """
    count, total = len(num_targets), num_targets.sum()
    if count < 2:
        return np.full(differences.shape[:-1], math.nan)
    mean = differences.sum(axis=-1, keepdims=True) / total
    spread = ((differences - mean * num_targets) ** 2).sum(axis=-1)
    return np.sqrt(spread * count / (count - 1)) / total


def probe_line(
    objective: Objective, direction: Tensor, losses: TokenLosses, *, points: Sequence[float] = POINTS
) -> Line:
    """Measure φ along a direction; the weights are moved and put back bit for bit.

    Args:
        objective: Has the weights θ and the probe set.
        direction: u, [D]: the update of the weights that are trained, not of a copy in half precision.
        losses: `token_losses` of the objective's model.
        points: a, rising and above 0.
    """
    with objective.moving() as move:
        sums = [_sequence_sums(objective, losses)]
        for a in points:
            move(direction, a)
            sums.append(_sequence_sums(objective, losses))
    counts = [(batch.targets != IGNORED).sum(dim=-1).flatten() for batch in objective.probe_set.batches]
    start, *others = sums
    return Line(np.asarray(points, dtype=np.float64), np.stack(others) - start, torch.cat(counts).cpu().numpy())


@torch.no_grad()
def _sequence_sums(objective: Objective, losses: TokenLosses) -> np.ndarray:
    """Sum of the losses of every sequence at the present weights, [sequences] float64."""
    sums = []
    for batch in objective.probe_set.batches:
        wide = losses(batch.tokens, batch.targets).double()
        sums.append(wide.masked_fill(batch.targets == IGNORED, 0).sum(dim=-1).flatten())
    return torch.cat(sums).cpu().numpy()


@dataclass(frozen=True)
class BlockChanges:
    """What the parts of an update do alone and together, φ(1) in nats per target.

    Attributes:
        blocks: Block → change of the loss when it alone makes its step.
        joint: Change when all blocks do.
        interaction: Sum of the single changes - joint change; 0 where the blocks do not feel one another.
        errors: Standard errors: of each block, and of `joint` and `interaction` by these names.
    """

    blocks: dict[str, float]
    joint: float
    interaction: float
    errors: dict[str, float]


def probe_blocks(objective: Objective, direction: Tensor, losses: TokenLosses, partition: Partition) -> BlockChanges:
    """Move one block at a time along its part of the update.

    Args:
        objective, direction, losses: As `probe_line`.
    """
    lines: Mapping[str, Line] = {
        block: probe_line(objective, objective.layout.masked(direction, names), losses, points=(1.0,))
        for block, names in partition.items()
    }
    joint = probe_line(objective, direction, losses, points=(1.0,))
    together = np.concatenate([line.differences for line in lines.values()]).sum(axis=0) - joint.differences[0]
    return BlockChanges(
        blocks={block: float(line.changes[0]) for block, line in lines.items()},
        joint=float(joint.changes[0]),
        interaction=float(together.sum() / joint.num_targets.sum()),
        errors={
            **{block: float(line.errors[0]) for block, line in lines.items()},
            "joint": float(joint.errors[0]),
            "interaction": float(paired_errors(together, joint.num_targets)),
        },
    )
