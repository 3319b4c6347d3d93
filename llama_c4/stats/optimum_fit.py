"""How the loss responds to a positive setting, such as the learning rate: where its optimum lies, and how surely.

Around the best of the tested values the loss is a valley, y = a + b u + c u² + q u³ with u = ln(x / best x), where x is
the value or what a `Scale` makes of it. Valleys are lopsided, with q up to c in published sweeps, so q is fitted too,
under a prior N(0, c²) that rules where the data say little. The optimum may be wherever the slope cannot be told from
zero.

A cubic only approximates a real valley, and more seeds do not reduce that error. The variance of each mean
therefore includes a lack-of-fit term (model discrepancy) that grows with its height above the minimum.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np

from llama_c4.stats.distributions import t_quantile
from llama_c4.stats.multiple_comparisons import may_be_best
from llama_c4.stats.seed_variance import Noise, finished
from llama_c4.stats.t_tests import TIE

WINDOW = 0.03
"""Values whose loss is further above the least say nothing of the valley's floor, in nats per target."""
COARSEST = 2.0
"""Ratio of neighbouring values above which a curve would promise too much."""
FINEST = math.sqrt(2)
"""Least ratio of new values: closer ones can hardly be told apart."""
LACK_OF_FIT = 0.3
"""Sd of the cubic's error at a value, as a fraction of that value's loss above the minimum. Calibrated on the
learning-rate sweeps of Li et al. 2025 (Step Law, arXiv 2503.04715)."""
_LEAST_SKEW = 0.01
_POINTS = 4001
_ROUNDING = 1.001

Cells = Mapping[float, Mapping[Any, float]]
"""Value of the setting → seed → final loss, nats per target; not finite where the run diverged."""
Ends = tuple[float | None, float | None]
"""A range of values; None where it reaches beyond the tested ones."""


@dataclass(frozen=True)
class Scale:
    """The axis of a hyperparameter: the curve is a polynomial in ln x(value).

    Attributes:
        x: An increasing map from the open interval (`low`, `high`) to positive numbers.
        value: The inverse of `x`.
        step: The grid step of a linear axis; None for other axes.
    """

    x: Callable[[float], float]
    value: Callable[[float], float]
    low: float = 0.0
    high: float = math.inf
    step: float | None = None

    def __contains__(self, value: float) -> bool:
        return self.low < value < self.high

    @classmethod
    def linear(cls, values: Sequence[float]) -> Scale:
        """Build a linear axis on which the largest gap between the sorted `values` counts as a factor of 2."""
        # The lower bound on the step keeps 2^steps finite on a very fine grid.
        origin, gaps = values[0], [b - a for a, b in pairwise(values)]
        step = max([*gaps, sum(gaps) / 100]) or 1.0
        return cls(lambda v: 2 ** ((v - origin) / step), lambda x: origin + step * math.log2(x), -math.inf, step=step)


PLAIN = Scale(float, float)
MEMORY = Scale(lambda decay: -1 / math.log(decay), lambda updates: math.exp(-1 / updates), high=1.0)
"""The axis of a moving average's decay rate, such as beta2: its time constant in updates."""


@dataclass(frozen=True)
class Curve:
    """A polynomial in u = ln(x / best).

    Attributes:
        terms: a, b, c and, of a lopsided one, q.
        covariance: Theirs, with the misfit in it.
        misfit: √(χ² / degrees of freedom): above 1 where the curve misses the losses by more than their noise. None
            where no degree is left.
    """

    best: float
    terms: np.ndarray
    covariance: np.ndarray
    misfit: float | None

    @property
    def curvature(self) -> float:
        """c in standard errors."""
        return float(self.terms[2] / math.sqrt(self.covariance[2, 2]))

    def loss(self, x: np.ndarray) -> np.ndarray:
        """In nats per target."""
        return np.vander(np.log(x / self.best), len(self.terms), increasing=True) @ self.terms

    def slope(self, x: np.ndarray) -> np.ndarray:
        """dy/du in standard errors."""
        powers = np.arange(1, len(self.terms))
        by_term = powers * np.log(x / self.best)[:, None] ** (powers - 1)
        variance = np.einsum("ni,ij,nj->n", by_term, self.covariance[1:, 1:], by_term)
        return by_term @ self.terms[1:] / np.sqrt(variance)


def fitted(x: Sequence[float], losses: Sequence[float], errors: Sequence[float], *, skew: float = 0.0) -> Curve:
    """The curve of least squares through at least three losses.

    Args:
        errors: Standard errors of the losses.
        skew: Standard deviation of the prior of q; 0 leaves q out.
    """
    best = x[int(np.argmin(losses))]
    rows = np.vander(np.log(np.array(x) / best), 4 if skew else 3, increasing=True) / np.array(errors)[:, None]
    y = np.array(losses) / errors
    if skew:
        rows, y = np.vstack([rows, [0, 0, 0, 1 / skew]]), np.append(y, 0)
    inverse = np.linalg.pinv(rows)  # the weights can span too many decades for the normal equations
    covariance, terms, freedom = inverse @ inverse.T, inverse @ y, len(y) - rows.shape[1]
    misfit = math.sqrt(float(((y - rows @ terms) ** 2).sum()) / freedom) if freedom else None
    return Curve(best, terms, covariance * max(1.0, misfit or 1.0) ** 2, misfit)


@dataclass(frozen=True)
class Valley:
    """A fitted valley with its lowest point.

    Attributes:
        interval: Where the true optimum lies, 95%.
        plateau: Where the loss is within `tie` of the least.
    """

    curve: Curve
    optimum: float
    interval: Ends
    plateau: Ends


@dataclass(frozen=True)
class Response:
    """What the tested values say of the optimum.

    Attributes:
        best: The tested value with the least mean.
        interval: Where the optimum lies, 95%: that of the valley or, without one, between the neighbours of the tested
            values that may be the best.
        valley: None where the values are too few, too far apart or too alike for one.
        walls: Value → how many of its runs diverged, and of how many.
        beyond: Values to test next outside the tested ones: where the interval is open or, if it is on both sides
            without a valley, where the best value stands at an edge.
        between: Values to test next because the optimum lies between tested ones and no valley says where.
    """

    best: float
    interval: Ends
    valley: Valley | None
    walls: Mapping[float, tuple[int, int]]
    beyond: tuple[float, ...]
    between: tuple[float, ...]


def response(cells: Cells, noise: Noise | None, *, tie: float = TIE, scale: Scale = PLAIN) -> Response | None:
    """Where the optimum of a setting lies.

    Args:
        cells: All other settings are the same.
        noise: Of the study. Without it there is no valley, and only the lowest mean may be the best.
        tie: Nats per target that do not matter.
    Returns:
        None where no value has finite losses alone.
    """
    values = sorted(cells)
    runs = {str(at): cells[value] for at, value in enumerate(values)}
    means = {int(at): math.fsum(found.values()) / len(found) for at, found in finished(runs).items()}
    if not means:
        return None
    best = min(means, key=means.__getitem__)
    maybe = [best] if noise is None else [int(at) for at in may_be_best(runs, noise)]
    interval = _at(values, min(maybe) - 1), _at(values, max(maybe) + 1)
    valley = None if noise is None else _valley(cells, means, best, noise, tie, scale)
    if valley:
        # The fitted slope is vague at the edges of the window, where a significantly worse value is the better bound.
        interval = _narrow(valley, interval)
        valley = replace(valley, interval=interval)
    diverged = {value: sum(not math.isfinite(loss) for loss in found.values()) for value, found in cells.items()}
    x = [scale.x(value) for value in values]
    between = () if valley or None in interval else _between(x[max(0, best - 1) : best + 2])
    return Response(
        best=values[best],
        interval=interval,
        valley=valley,
        walls={value: (number, len(cells[value])) for value, number in diverged.items() if number},
        beyond=tuple(map(scale.value, _beyond(x, _open_sides(interval, best, len(x), is_flat=valley is None)))),
        between=tuple(map(scale.value, between)),
    )


def _narrow(valley: Valley, bracket: Ends) -> Ends:
    """Intersect the CI of a valley with a bracket, on each side where that keeps the optimum inside."""
    lows = [end for end in (valley.interval[0], bracket[0]) if end is not None and end < valley.optimum]
    highs = [end for end in (valley.interval[1], bracket[1]) if end is not None and end > valley.optimum]
    return max(lows, default=None), min(highs, default=None)


def _at(values: Sequence[float], place: int) -> float | None:
    return values[place] if 0 <= place < len(values) else None


def _valley(
    cells: Cells, means: Mapping[int, float], best: int, noise: Noise, tie: float, scale: Scale
) -> Valley | None:
    """The valley around the best value, by those near it."""
    first = last = best
    while means.get(first - 1, math.inf) <= means[best] + WINDOW:
        first -= 1
    while means.get(last + 1, math.inf) <= means[best] + WINDOW:
        last += 1
    values = sorted(cells)
    near = values[first : last + 1]
    x = [scale.x(value) for value in near]
    ratios = [b / a for a, b in pairwise(x) if b / a > _ROUNDING]  # near-duplicates do not constrain a curve
    if len(ratios) < 2 or max(ratios) > COARSEST * _ROUNDING:
        return None
    is_paired = noise.has_seed_effect and all(cells[value].keys() == cells[near[0]].keys() for value in near)
    variances = [noise.sigma**2 if is_paired else noise.variance(cells[value].values()).value for value in near]
    if min(variances) == 0:
        return None
    errors = [math.sqrt(variance / len(cells[value])) for variance, value in zip(variances, near, strict=True)]
    losses = [means[at] for at in range(first, last + 1)]
    freedom = noise.freedom if is_paired else noise.spread_freedom
    reach, parabola = t_quantile(0.975, freedom), fitted(x, losses, errors)
    if parabola.curvature < reach:
        return None
    errors = [math.hypot(error, LACK_OF_FIT * (loss - means[best])) for error, loss in zip(errors, losses, strict=True)]
    curve = fitted(x, losses, errors, skew=max(float(parabola.terms[2]), _LEAST_SKEW))
    before, behind = _at(values, first - 1), _at(values, last + 1)
    start, stop = x[0] if before is None else scale.x(before), x[-1] if behind is None else scale.x(behind)
    grid = np.geomspace(start, stop, _POINTS)
    on_curve = curve.loss(grid)
    lowest = int(np.argmin(on_curve))
    if lowest in (0, _POINTS - 1):  # it falls to the edge
        return None

    def around(is_part: np.ndarray) -> Ends:
        others = np.flatnonzero(~is_part)
        low, high = others[others < lowest], others[others > lowest]
        return (
            scale.value(float(grid[low[-1]])) if len(low) else before,
            scale.value(float(grid[high[0]])) if len(high) else behind,
        )

    return Valley(
        curve=curve,
        optimum=scale.value(float(grid[lowest])),
        interval=around(abs(curve.slope(grid)) <= reach),
        plateau=around(on_curve <= on_curve[lowest] + tie),
    )


def _open_sides(interval: Ends, best: int, num_values: int, *, is_flat: bool) -> tuple[bool, bool]:
    if is_flat and interval == (None, None):
        return best == 0, best == num_values - 1
    return interval[0] is None, interval[1] is None


def _beyond(x: Sequence[float], sides: tuple[bool, bool]) -> tuple[float, ...]:
    """Two places outside each open side, with the ratio of the tested ones there, if a curve can follow it."""
    steps = [min(max(FINEST, b / a), COARSEST) for a, b in pairwise(x)] or [COARSEST]
    below = (x[0] / steps[0] ** 2, x[0] / steps[0]) if sides[0] else ()
    above = (x[-1] * steps[-1], x[-1] * steps[-1] ** 2) if sides[1] else ()
    return *below, *above


def _between(x: Sequence[float]) -> tuple[float, ...]:
    """Places in the middle of neighbours that are far enough apart for it."""
    return tuple(math.sqrt(a * b) for a, b in pairwise(x) if b / a > FINEST * _ROUNDING)
