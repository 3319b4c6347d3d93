"""From records to curves: what can be drawn, where a curve has a gap, and a small set of points that looks the same."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce

import numpy as np
from numpy.typing import NDArray

from llama_c4.results.run_summary import RunSummary
from llama_c4.stats.distributions import t_quantile
from llama_c4.stats.seed_variance import NEAR, PRIOR_DF

Points = NDArray[np.float64]

MAX_POINTS = 1000
LEAST_FREEDOM = 4
"""Degrees of freedom below which a figure shows the range of the seeds: an interval would be many times as wide."""


@dataclass(frozen=True)
class Curve:
    """A measured quantity over the targets consumed.

    Attributes:
        x: Targets consumed, ascending, [n].
        y: Values, [n]; nan and inf as they were measured.
    """

    x: Points
    y: Points

    def drawable(self, *, log: bool) -> Curve:
        """The curve with a break (nan) where the axis cannot show a value: not finite, on a log axis not above 0."""
        shown = np.isfinite(self.y) & ((self.y > 0) | (not log))
        return Curve(self.x, np.where(shown, self.y, np.nan))

    def gaps(self) -> list[tuple[float, float]]:
        """First and last x of each stretch of values that are not finite."""
        return self._stretches(~np.isfinite(self.y))

    def below_log_axis(self) -> list[tuple[float, float]]:
        """First and last x of each stretch of finite values that a log axis cannot show."""
        return self._stretches(np.isfinite(self.y) & (self.y <= 0))

    def _stretches(self, chosen: NDArray[np.bool_]) -> list[tuple[float, float]]:
        edges = np.flatnonzero(np.diff(np.concatenate(([False], chosen, [False])).astype(np.int8)))
        return [(float(self.x[first]), float(self.x[end - 1])) for first, end in edges.reshape(-1, 2)]

    def thinned(self, max_points: int = MAX_POINTS) -> Curve:
        """At most about `max_points` of the points: of each bucket its smallest, its largest and one break, so that no
        peak and no gap is lost."""
        if len(self.x) <= max_points:
            return self
        buckets = np.array_split(np.arange(len(self.x)), max_points // 3)
        kept = np.unique(np.concatenate([self._extremes(bucket) for bucket in buckets]))
        return Curve(self.x[kept], self.y[kept])

    def _extremes(self, bucket: NDArray[np.intp]) -> NDArray[np.intp]:
        is_break = np.isnan(self.y[bucket])
        solid = bucket[~is_break]
        ends = [solid[self.y[solid].argmin()], solid[self.y[solid].argmax()]] if len(solid) else []
        return np.array([*ends, *bucket[is_break][:1]], dtype=np.intp)


@dataclass(frozen=True)
class Spread:
    """What lies around the mean of several curves at each x.

    Attributes:
        x: Targets consumed, ascending, [n].
        low, high: The ends, [n].
        is_interval: Whether the true mean lies between them in 95% of studies; else they are the least and the greatest
            of the curves.
    """

    x: Points
    low: Points
    high: Points
    is_interval: bool = False

    def thinned(self, max_points: int = MAX_POINTS) -> Spread:
        """At most so many points; each spans what it stands for."""
        if len(self.x) <= max_points:
            return self
        starts = np.linspace(0, len(self.x), max_points, endpoint=False).astype(np.intp)
        low, high = np.minimum.reduceat(self.low, starts), np.maximum.reduceat(self.high, starts)
        return Spread(self.x[starts], low, high, self.is_interval)


def intervals(groups: Sequence[Sequence[Curve]]) -> list[Spread | None]:
    """Compute pointwise 95% CIs of the mean loss of each group of curves (the seeds of one recipe).

    At each x, groups within `NEAR` of the lowest mean use the larger of their own and their pooled variance, and have
    no band if the pool has fewer than `LEAST_FREEDOM` degrees of freedom. Other groups use their own variance.
    """
    several = [_common(group) for group in groups if len(group) > 1]
    x = np.unique(np.concatenate([x for x, _ in several])) if several else np.empty(0)
    lowest, squares, freedom = np.full(len(x), np.inf), np.zeros(len(x)), np.zeros(len(x))
    for own, y in several:
        at = np.searchsorted(x, own)
        lowest[at] = np.minimum(lowest[at], y.mean(axis=0))
    for own, y in several:
        at = np.searchsorted(x, own)
        is_near = y.mean(axis=0) <= lowest[at] + NEAR
        squares[at] += is_near * y.var(axis=0) * len(y)
        freedom[at] += is_near * (len(y) - 1)
    if not (freedom >= LEAST_FREEDOM).any():
        return [None] * len(groups)
    return [_interval(*_common(group), x, lowest, squares, freedom) if len(group) > 1 else None for group in groups]


def _interval(own: Points, y: Points, x: Points, lowest: Points, squares: Points, freedom: Points) -> Spread:
    at, mean = np.searchsorted(x, own), y.mean(axis=0)
    is_near = mean <= lowest[at] + NEAR
    known = np.where(is_near, freedom[at], len(y) - 1)
    variance = np.where(is_near, squares[at], y.var(axis=0) * len(y)) / known
    # As in `moderate`: pooling must not hide an unstable recipe.
    variance, known = np.maximum(variance, y.var(axis=0, ddof=1)), np.minimum(known, PRIOR_DF + len(y) - 1)
    reach = np.sqrt(variance / len(y))
    for one in np.unique(known):
        reach[known == one] *= t_quantile(0.975, float(one))
    reach[is_near & (known < LEAST_FREEDOM)] = np.nan
    return Spread(own, mean - reach, mean + reach, is_interval=True)


def _common(curves: Sequence[Curve]) -> tuple[Points, Points]:
    """Where all curves have a value, [n], and those values, [curves, n]."""
    x = reduce(np.intersect1d, (curve.x for curve in curves))
    return x, np.stack([curve.y[np.searchsorted(curve.x, x)] for curve in curves])


def mean_of(curves: Sequence[Curve]) -> tuple[Curve, Spread | None]:
    """The mean of some curves where all have a value, and their range; of a single one no range."""
    if len(curves) == 1:
        return curves[0], None
    x, y = _common(curves)
    return Curve(x, y.mean(axis=0)), Spread(x, y.min(axis=0), y.max(axis=0))


def curve(run: RunSummary, kind: str, field: str) -> Curve:
    """The values of one field over all records of a kind that have it."""
    records = [r for r in run.of_kind(kind) if r.get(field) is not None and r.get("targets") is not None]
    x = np.array([record["targets"] for record in records], dtype=np.float64)
    return Curve(x, np.array([record[field] for record in records], dtype=np.float64))


def since(curve: Curve, start: float) -> Curve:
    """The part of a curve from a number of targets on."""
    return Curve(curve.x[curve.x >= start], curve.y[curve.x >= start])
