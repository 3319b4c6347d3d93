"""Two kinds of luck taken apart: which share of the scatter each makes, from runs of every pair of seeds.

The loss of weights i and data order j is y_ij = m + w_i + d_j + e_ij, all but m random; e is what the
pair makes.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

_DRAWS = 100_000


@dataclass(frozen=True)
class Share:
    """Of the variance of a single run's loss.

    Attributes:
        deviation: Standard deviation that this luck alone makes, nats per target.
        part: Its variance over that of all three.
        interval: Where the part lies, 95%.
    """

    deviation: float
    part: float
    interval: tuple[float, float]


def shares(losses: np.ndarray) -> tuple[Share, Share, Share]:
    """Shares of the rows' luck, of the columns', and of what is left to the pair.

    The intervals are those of generalized pivotal quantities (Weerahandi 1993): each sum of squares over a chi-square,
    drawn with a fixed generator.

    Args:
        losses: [I, J], at least 2 x 2.
    Raises:
        ValueError: Fewer, or a loss that is not finite.
    """
    rows, columns = losses.shape
    if min(rows, columns) < 2 or not np.isfinite(losses).all():
        raise ValueError(f"{rows} x {columns} losses; at least 2 x 2 finite ones are needed")
    mean = losses.mean()
    of_rows, of_columns = losses.mean(axis=1) - mean, losses.mean(axis=0) - mean
    rest = losses - mean - of_rows[:, None] - of_columns
    squares = np.array([columns * of_rows @ of_rows, rows * of_columns @ of_columns, (rest**2).sum()])
    freedom = np.array([rows - 1, columns - 1, (rows - 1) * (columns - 1)])
    found = _variances(squares / freedom, rows, columns)
    drawn = _variances(squares / np.random.default_rng(0).chisquare(freedom, (_DRAWS, 3)), rows, columns)
    ends = np.quantile(drawn / drawn.sum(axis=1, keepdims=True), (0.025, 0.975), axis=0)
    parts = found / found.sum() if found.sum() else found
    first, second, third = (
        Share(float(variance**0.5), float(part), (float(low), float(high)))
        for variance, part, (low, high) in zip(found, parts, ends.T, strict=True)
    )
    return first, second, third


def _variances(mean_squares: np.ndarray, rows: int, columns: int) -> np.ndarray:
    """Variances [..., 3] of row, column and rest from their mean squares [..., 3]; none is below zero."""
    rest = mean_squares[..., 2]
    return np.stack(
        [
            np.maximum(0, mean_squares[..., 0] - rest) / columns,
            np.maximum(0, mean_squares[..., 1] - rest) / rows,
            rest,
        ],
        axis=-1,
    )
