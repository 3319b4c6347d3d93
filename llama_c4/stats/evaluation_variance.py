"""Estimate the sampling error that a finite validation set adds to the loss difference between two recipes.

A recipe is a configuration apart from its seeds. Notation: the validation text has B segments. Segment b has n_b
targets (predicted tokens), and d_b is the difference between the two recipes' summed losses on that segment.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce

import numpy as np

from llama_c4.stats.distributions import t_quantile
from llama_c4.stats.t_tests import Difference

_MERGED_SEGMENTS = 16
"""Number of consecutive segments to merge if their lag-1 autocorrelation exceeds `_MAX_AUTOCORRELATION`."""
_MAX_AUTOCORRELATION = 0.1


@dataclass(frozen=True)
class EvaluationNoise:
    """The sampling error from the validation text.

    Attributes:
        error: Standard error of the loss difference, in nats per token. More text reduces it; more seeds do not.
        num_segments: B, the number of segments in the estimate.
    """

    error: float
    num_segments: int


def estimate_evaluation_noise(a: Sequence[np.ndarray], b: Sequence[np.ndarray]) -> EvaluationNoise | None:
    """Estimate the standard error that the validation text adds to the difference of two recipes' mean losses.

    With m = Σ d_b / Σ n_b, the error of this ratio estimator is √(B / (B - 1) Σ (d_b - m n_b)²) / Σ n_b.

    Args:
        a: One array per run of the first recipe, [2, segments]: the loss sums and target counts of consecutive
            segments. Segment boundaries may differ between runs.
        b: One such array per run of the second recipe.

    Returns:
        None if the runs share fewer than two segments or differ in their total number of targets.
    """
    ends = reduce(np.intersect1d, [np.cumsum(run[1]) for run in (*a, *b)])
    if len(ends) < 2 or len({run[1].sum() for run in (*a, *b)}) > 1:
        return None
    cumulative_a, cumulative_b = (
        np.mean([_compute_cumulative_loss(ends, run) for run in runs], axis=0) for runs in (a, b)
    )
    d, n = np.diff(cumulative_b - cumulative_a, prepend=0), np.diff(ends, prepend=0)
    residuals = d - n * d.sum() / n.sum()
    if len(residuals) >= 2 * _MERGED_SEGMENTS and np.dot(residuals[1:], residuals[:-1]) > _MAX_AUTOCORRELATION * np.dot(
        residuals, residuals
    ):
        residuals = np.add.reduceat(residuals, range(0, len(residuals), _MERGED_SEGMENTS))
    num_segments = len(residuals)
    return EvaluationNoise(
        math.sqrt(num_segments / (num_segments - 1) * np.dot(residuals, residuals)) / n.sum(), num_segments
    )


def _compute_cumulative_loss(ends: np.ndarray, run: np.ndarray) -> np.ndarray:
    """Compute the loss sum from the start of the text to each position in `ends`."""
    return np.cumsum(run[0])[np.searchsorted(np.cumsum(run[1]), ends)]


def add_evaluation_noise(diff: Difference, noise: EvaluationNoise) -> tuple[float, float]:
    """Compute the 95% CI of a difference, including both seed variance and the sampling error of the text.

    The two half-widths are added in quadrature. We do not sum the variances and use Welch-Satterthwaite degrees of
    freedom, because with two seeds that could make the interval narrower than the seed-only interval.
    """
    low, high = diff.interval()
    half_width = math.hypot((high - low) / 2, t_quantile(0.975, noise.num_segments - 1) * noise.error)
    return diff.mean - half_width, diff.mean + half_width
