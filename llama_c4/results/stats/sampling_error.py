"""Estimate the sampling error of a finite evaluation set.

A score is a ratio R = Σ x_i / Σ w_i over the set's units. By the delta method, R has the variance of the mean of the
residuals (x_i - R w_i) / mean(w). The units are

* the B segments of a validation text: segment b has w = n_b tokens, and x = d_b is the difference between two recipes'
  summed losses on it, each averaged over seeds;
* the items of a task, where a plain mean has w_i = 1. A group of tasks is a weighted mean of their ratios, and its
  tasks are independent strata.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple

import numpy as np

from llama_c4.results.stats.distributions import t_quantile
from llama_c4.results.stats.multiple_comparisons import Contrast

_MERGED_SEGMENTS = 16
"""Number of consecutive segments to merge if their lag-1 autocorrelation exceeds `_MAX_AUTOCORRELATION`."""
_MAX_AUTOCORRELATION = 0.1


@dataclass(frozen=True)
class SamplingError:
    """The sampling error from the validation text.

    Attributes:
        standard_error: Standard error of the loss difference, in nats per token. More text reduces it; more seeds do
            not.
        num_segments: B, the number of segments in the estimate.
    """

    standard_error: float
    num_segments: int


def estimate_sampling_error(runs_a: Sequence[np.ndarray], runs_b: Sequence[np.ndarray]) -> SamplingError | None:
    """Estimate the standard error that the validation text adds to the difference of two recipes' mean losses.

    With m = Σ d_b / Σ n_b, the error of this ratio estimator is √(B / (B - 1) Σ (d_b - m n_b)²) / Σ n_b.

    Args:
        runs_a: One array per run of the first recipe, [2, segments]: the loss sums and token counts of consecutive
            segments. Segment boundaries may differ between runs.
        runs_b: One such array per run of the second recipe.

    Returns:
        None if the runs share fewer than two segments or differ in their total number of tokens.
    """
    token_counts = [run[1] for run in (*runs_a, *runs_b)]
    shared_ends = reduce(np.intersect1d, [np.cumsum(counts) for counts in token_counts])
    token_totals = {counts.sum() for counts in token_counts}
    if len(shared_ends) < 2 or len(token_totals) > 1:
        return None

    def mean_cumulative_loss(runs: Sequence[np.ndarray]) -> np.ndarray:
        """Sum the loss from the start of the text to each shared segment end, and average over the runs."""
        cumulative_losses = []
        for run in runs:
            loss_sums, counts = run[0], run[1]
            end_indices = np.searchsorted(np.cumsum(counts), shared_ends)
            cumulative_losses.append(np.cumsum(loss_sums)[end_indices])
        return np.mean(cumulative_losses, axis=0)

    cumulative_a = mean_cumulative_loss(runs_a)
    cumulative_b = mean_cumulative_loss(runs_b)
    d = np.diff(cumulative_b - cumulative_a, prepend=0)  # [B]
    n = np.diff(shared_ends, prepend=0)  # [B]
    residuals = d - n * d.sum() / n.sum()

    # The formula assumes independent segments, so merge neighbours that are correlated.
    if len(residuals) >= 2 * _MERGED_SEGMENTS:
        lagged_products = np.dot(residuals[1:], residuals[:-1])
        if lagged_products > _MAX_AUTOCORRELATION * np.dot(residuals, residuals):
            residuals = np.add.reduceat(residuals, range(0, len(residuals), _MERGED_SEGMENTS))

    num_segments = len(residuals)
    sum_variance = num_segments / (num_segments - 1) * np.dot(residuals, residuals)
    return SamplingError(math.sqrt(sum_variance) / n.sum(), num_segments)


def add_sampling_error(contrast: Contrast, sampling_error: SamplingError) -> tuple[float, float]:
    """Widen the confidence interval of a difference by the text's sampling error.

    The two half-widths are added in quadrature. We do not sum the variances and use Welch-Satterthwaite degrees of
    freedom, because with two seeds that could make the interval narrower than the seed-only interval.
    """
    low, high = contrast.interval
    critical = t_quantile((1 + contrast.confidence) / 2, sampling_error.num_segments - 1)
    half_width = math.hypot((high - low) / 2, critical * sampling_error.standard_error)
    return contrast.difference.mean - half_width, contrast.difference.mean + half_width


# --- task metrics -----------------------------------------------------------------------------------------------------


class Estimate(NamedTuple):
    """A value and its 95% confidence interval (CI). The CI is None if there are too few items."""

    value: float
    interval: tuple[float, float] | None


class Ratio(NamedTuple):
    """A task's metric and the residuals of its n items, [n]."""

    value: float
    residuals: np.ndarray

    @classmethod
    def from_items(cls, values: Sequence[float | Sequence[float]]) -> Ratio:
        """Compute the ratio from one x_i, or one pair (x_i, w_i), per item."""
        array = np.array(values, dtype=np.float64)
        if array.ndim == 2:
            x, w = array.T
        else:
            x = array
            w = np.ones_like(array)
        value = float(x.sum() / w.sum())
        residuals = (x - value * w) / w.mean()
        return cls(value, residuals)


def estimate_mean(tasks: Sequence[Ratio], weights: Sequence[float], *, is_proportion: bool) -> Estimate:
    """Estimate the weighted mean of the tasks' metrics. The weights must add up to 1.

    A proportion gets Wilson's score interval, which stays within [0, 1] and has a positive width at 0% and 100%. Other
    metrics get a t interval.
    """
    if not is_proportion:
        return _estimate_with_t(tasks, weights, extra_variance=0.0)

    p = sum(weight * task.value for task, weight in zip(tasks, weights, strict=True))
    z = t_quantile(0.975, math.inf)
    k = z**2 / _count_effective_items(tasks, weights)
    center = (p + k / 2) / (1 + k)
    variance_term = max(0.0, k * p * (1 - p))  # rounding can put p just above 1
    half_width = math.sqrt(variance_term + k**2 / 4) / (1 + k)
    low = max(0.0, center - half_width)
    high = min(1.0, center + half_width)
    return Estimate(p, (low, high))


def estimate_difference(
    a: Sequence[Ratio], b: Sequence[Ratio], weights: Sequence[float], *, is_proportion: bool
) -> Estimate:
    """Estimate B minus A on the same items, with a paired t interval.

    For a proportion, the variance includes two pseudo-items with the differences +1 and -1. Without them, a few items
    on which the models happen to agree would give an interval of width 0.
    """
    differences = [Ratio(y.value - x.value, y.residuals - x.residuals) for x, y in zip(a, b, strict=True)]
    pseudo_item_variance = 0.0
    if is_proportion:
        pseudo_item_variance = 2 / _count_effective_items(a, weights) ** 2
    return _estimate_with_t(differences, weights, pseudo_item_variance)


def _count_effective_items(tasks: Sequence[Ratio], weights: Sequence[float]) -> float:
    """Compute the effective sample size. Two equally weighted tasks with 100 and 300 items count as 300 items."""
    return 1 / sum(weight**2 / len(task.residuals) for task, weight in zip(tasks, weights, strict=True))


def _estimate_with_t(tasks: Sequence[Ratio], weights: Sequence[float], extra_variance: float) -> Estimate:
    """Estimate the weighted mean with a t interval, after adding `extra_variance` to the variance of that mean."""
    value = float(np.dot(weights, [task.value for task in tasks]))
    sizes = np.array([len(task.residuals) for task in tasks])
    if sizes.min() < 2:
        return Estimate(value, None)

    item_variances = [task.residuals.var(ddof=1) for task in tasks]
    variances = np.square(weights) * item_variances / sizes  # each task's share of the mean's variance

    # Welch-Satterthwaite degrees of freedom, or their upper bound if no task varies.
    task_dfs = sizes - 1
    denominator = float((variances**2 / task_dfs).sum())
    df = float(variances.sum() ** 2 / denominator if denominator else task_dfs.sum())

    half_width = t_quantile(0.975, df) * math.sqrt(variances.sum() + extra_variance)
    return Estimate(value, (value - half_width, value + half_width))
