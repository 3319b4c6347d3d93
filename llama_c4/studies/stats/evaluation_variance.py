"""Estimate the sampling error that a finite validation set adds to the loss difference of two configurations.

Notation: the validation text has B segments. Segment b has n_b tokens, and d_b is the difference between the two
configurations' summed losses on that segment, each averaged over seeds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce

import numpy as np

from llama_c4.studies.stats.distributions import t_quantile
from llama_c4.studies.stats.t_tests import Difference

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


def estimate_evaluation_noise(runs_a: Sequence[np.ndarray], runs_b: Sequence[np.ndarray]) -> EvaluationNoise | None:
    """Estimate the standard error that the validation text adds to the difference of two configurations' mean losses.

    With m = Σ d_b / Σ n_b, the error of this ratio estimator is √(B / (B - 1) Σ (d_b - m n_b)²) / Σ n_b.

    Args:
        runs_a: One array per run of the first configuration, [2, segments]: the loss sums and token counts of
            consecutive segments. Segment boundaries may differ between runs.
        runs_b: One such array per run of the second configuration.

    Returns:
        None if the runs share fewer than two segments or differ in their total number of tokens.
    """
    segment_ends = reduce(np.intersect1d, [np.cumsum(run[1]) for run in (*runs_a, *runs_b)])
    if len(segment_ends) < 2 or len({run[1].sum() for run in (*runs_a, *runs_b)}) > 1:
        return None
    cumulative_a, cumulative_b = (
        np.mean([_compute_cumulative_loss(segment_ends, run) for run in runs], axis=0) for runs in (runs_a, runs_b)
    )
    d, n = np.diff(cumulative_b - cumulative_a, prepend=0), np.diff(segment_ends, prepend=0)
    residuals = d - n * d.sum() / n.sum()
    if len(residuals) >= 2 * _MERGED_SEGMENTS and np.dot(residuals[1:], residuals[:-1]) > _MAX_AUTOCORRELATION * np.dot(
        residuals, residuals
    ):
        residuals = np.add.reduceat(residuals, range(0, len(residuals), _MERGED_SEGMENTS))
    num_segments = len(residuals)
    return EvaluationNoise(
        math.sqrt(num_segments / (num_segments - 1) * np.dot(residuals, residuals)) / n.sum(), num_segments
    )


def _compute_cumulative_loss(segment_ends: np.ndarray, run: np.ndarray) -> np.ndarray:
    """Compute the loss sum from the start of the text to each position in `segment_ends`."""
    return np.cumsum(run[0])[np.searchsorted(np.cumsum(run[1]), segment_ends)]


def add_evaluation_noise(diff: Difference, text_error: EvaluationNoise) -> tuple[float, float]:
    """Compute the 95% confidence interval of a difference, including seed variance and the text's sampling error.

    The two half-widths are added in quadrature. We do not sum the variances and use Welch-Satterthwaite degrees of
    freedom, because with two seeds that could make the interval narrower than the seed-only interval.
    """
    low, high = diff.interval()
    half_width = math.hypot((high - low) / 2, t_quantile(0.975, text_error.num_segments - 1) * text_error.error)
    return diff.mean - half_width, diff.mean + half_width
