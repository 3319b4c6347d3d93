"""Estimate task metrics and paired differences, with 95% confidence intervals (CI) over the sampling of items.

Every metric is a ratio R = Σ x_i / Σ w_i over a task's items; a plain mean has w_i = 1. By the delta method, R has the
variance of the mean of the residuals (x_i - R w_i) / mean(w). A group of tasks is a weighted mean of their ratios, and
its tasks are independent strata.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from llama_c4.studies.stats.distributions import t_quantile


class Estimate(NamedTuple):
    """A value and its 95% CI. The CI is None if there are too few items."""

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
        x, w = array.T if array.ndim == 2 else (array, np.ones_like(array))
        value = float(x.sum() / w.sum())
        return cls(value, (x - value * w) / w.mean())


def estimate_mean(tasks: Sequence[Ratio], weights: Sequence[float], *, is_proportion: bool) -> Estimate:
    """Estimate the weighted mean of the tasks' metrics. The weights must add up to 1.

    A proportion gets Wilson's score interval, which stays within [0, 1] and has a positive width at 0% and 100%. Other
    metrics get a t interval.
    """
    if not is_proportion:
        return _estimate_with_t(tasks, weights, 0.0)
    p = sum(weight * task.value for task, weight in zip(tasks, weights, strict=True))
    k = t_quantile(0.975, math.inf) ** 2 / _count_effective_items(tasks, weights)
    center, half_width = (p + k / 2) / (1 + k), math.sqrt(max(0.0, k * p * (1 - p)) + k**2 / 4) / (1 + k)
    return Estimate(p, (max(0.0, center - half_width), min(1.0, center + half_width)))


def estimate_difference(
    a: Sequence[Ratio], b: Sequence[Ratio], weights: Sequence[float], *, is_proportion: bool
) -> Estimate:
    """Estimate B minus A on the same items, with a paired t interval.

    For a proportion, the variance includes two pseudo-items with the differences +1 and -1. Without them, a few items
    on which the models happen to agree would give an interval of width 0.
    """
    differences = [Ratio(y.value - x.value, y.residuals - x.residuals) for x, y in zip(a, b, strict=True)]
    return _estimate_with_t(differences, weights, 2 / _count_effective_items(a, weights) ** 2 if is_proportion else 0.0)


def _count_effective_items(tasks: Sequence[Ratio], weights: Sequence[float]) -> float:
    return 1 / sum(weight**2 / len(task.residuals) for task, weight in zip(tasks, weights, strict=True))


def _estimate_with_t(tasks: Sequence[Ratio], weights: Sequence[float], extra_variance: float) -> Estimate:
    value, sizes = float(np.dot(weights, [task.value for task in tasks])), np.array([len(t.residuals) for t in tasks])
    if sizes.min() < 2:
        return Estimate(value, None)
    variances = np.square(weights) * [task.residuals.var(ddof=1) for task in tasks] / sizes
    spread = float((variances**2 / (sizes - 1)).sum())
    df = float(variances.sum() ** 2 / spread if spread else (sizes - 1).sum())  # Welch-Satterthwaite
    half_width = t_quantile(0.975, df) * math.sqrt(variances.sum() + extra_variance)
    return Estimate(value, (value - half_width, value + half_width))
