"""Estimate the optimum of a positive hyperparameter, such as the learning rate, with a confidence interval (CI).

Near the best tested value, the loss is modelled as y = a + b u + c u² + q u³ with u = ln(x / best x), where x is the
hyperparameter after the transform of a `Scale`. Real loss curves are asymmetric (q can be as large as c in published
sweeps), so q is fitted too, under a prior N(0, c²) that dominates when data are scarce. The CI is the range in which
the slope is not significantly different from zero.

A cubic only approximates the real curve, and more seeds do not reduce that error. The variance of each mean loss
therefore includes a lack-of-fit term (model discrepancy) that grows with the distance of that loss from the minimum
loss.

`fit_transfer` fits how the optimum x* scales with the number of parameters N: ln x* = a + b ln N.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from statistics import NormalDist
from typing import Any

import numpy as np

from llama_c4.results.json_keys import json_key
from llama_c4.results.stats.distributions import t_quantile
from llama_c4.results.stats.multiple_comparisons import select_best_subset
from llama_c4.results.stats.seed_variance import SeedVariance, select_non_diverged_recipes
from llama_c4.results.stats.t_tests import DEFAULT_TIE_MARGIN

FIT_WINDOW = 0.03
"""Only values whose loss is within this many nats per token of the lowest loss are fitted."""
MAX_GRID_RATIO = 2.0
"""Largest ratio of neighbouring values for which a fit is reliable."""
MIN_GRID_RATIO = math.sqrt(2)
"""Smallest ratio of suggested values. Closer values are hard to distinguish."""
LACK_OF_FIT = 0.3
"""Standard deviation of the cubic's model error, as a fraction of (loss - minimum loss).

Calibrated on the learning-rate sweeps of Li et al. 2025 (Step Law, arXiv 2503.04715).
"""
POWER_LAW_SD = 0.15
"""Assumed standard deviation of the true ln x* around the line. Two or three model sizes are too few to estimate it."""
_DECAY_KEY = re.compile(r"(beta_?\d?|betas\.\d|momentum)$")
_LOGARITHM_KEY = re.compile(r"log_?(2|10)")
_Z_95 = NormalDist().inv_cdf(0.975)
_MIN_SKEW = 0.01  # lower bound on the prior standard deviation of q
_MIN_STANDARD_ERROR = 1e-9  # in nats; a weight beyond its inverse would drown the other values in rounding errors
_GRID_POINTS = 4001
_SIGNIFICANT_DIGITS = 3
_RATIO_TOLERANCE = 1.001

LossesByValue = Mapping[float, Mapping[Any, float]]
"""Hyperparameter value → seed → final loss, in nats per token; not finite if the run diverged."""
Bounds = tuple[float | None, float | None]
"""A range of values. A bound is None if it is outside the tested range."""


@dataclass(frozen=True)
class Scale:
    """The axis on which a hyperparameter is fitted: the loss curve is a polynomial in ln x(value).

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

    def count_decimals(self, value: float) -> int:
        """Count the decimals for three significant digits of the value, of 1 - beta, or of a linear axis's step.

        For example, a learning rate of 0.0056 needs 5 decimals, and a beta of 0.95 needs 4.
        """
        if self.step:
            magnitude = self.step
        elif self.high < math.inf:
            magnitude = self.high - value
        else:
            magnitude = value
        return _SIGNIFICANT_DIGITS - 1 - math.floor(math.log10(magnitude))

    @classmethod
    def linear(cls, values: Sequence[float]) -> Scale:
        """Build a linear axis on which the largest gap between the sorted `values` counts as a factor of 2."""
        origin = values[0]
        gaps = [b - a for a, b in pairwise(values)]
        min_step = sum(gaps) / 100  # keeps 2^steps finite on a very fine grid
        step = max([*gaps, min_step]) or 1.0
        return cls(
            x=lambda value: 2 ** ((value - origin) / step),
            value=lambda x: origin + step * math.log2(x),
            low=-math.inf,
            step=step,
        )


LOG_SCALE = Scale(x=float, value=float)
TIME_CONSTANT_SCALE = Scale(
    x=lambda decay: -1 / math.log(decay), value=lambda updates: math.exp(-1 / updates), high=1.0
)
"""The axis of a moving average's decay rate, such as beta2: the time constant -1 / ln(decay), in steps."""


def choose_scale(key: str, values: Iterable[float]) -> Scale:
    """Choose the axis for the fit.

    Decay rates use their time constant. The axis is linear if any value is negative, if the setting is already a
    logarithm, or if no value can be transformed. Otherwise it is logarithmic.
    """
    finite_values = sorted(filter(math.isfinite, values)) or [0.0]
    if finite_values[0] < 0 or _LOGARITHM_KEY.search(key):
        return Scale.linear(finite_values)

    is_decay_rate = _DECAY_KEY.search(key) and finite_values[-1] <= 1
    scale = TIME_CONSTANT_SCALE if is_decay_rate else LOG_SCALE
    if not any(value in scale for value in finite_values):
        return Scale.linear(finite_values)
    return scale


@dataclass(frozen=True)
class Curve:
    """A polynomial in u = ln(x / best).

    Attributes:
        best: The tested x with the lowest loss.
        coefficients: a, b, c and, for a cubic, q in y = a + b u + c u² + q u³.
        covariance: Covariance of the coefficients, inflated by misfit² if that exceeds 1.
        misfit: √(χ² / degrees of freedom), above 1 if the residuals exceed the standard errors. None if the fit has no
            residual degrees of freedom.
    """

    best: float
    coefficients: np.ndarray
    covariance: np.ndarray
    misfit: float | None

    @property
    def curvature(self) -> float:
        """The quadratic coefficient c, in standard errors."""
        return float(self.coefficients[2] / math.sqrt(self.covariance[2, 2]))

    def loss(self, x: np.ndarray) -> np.ndarray:
        """Evaluate the fitted loss, in nats per token."""
        u = np.log(x / self.best)
        return np.vander(u, len(self.coefficients), increasing=True) @ self.coefficients

    def slope(self, x: np.ndarray) -> np.ndarray:
        """Compute the slope dy/du, in standard errors."""
        u = np.log(x / self.best)
        powers = np.arange(1, len(self.coefficients))
        jacobian = powers * u[:, None] ** (powers - 1)  # one row (1, 2u, 3u²) per x: d slope / d (b, c, q)
        variance = np.einsum("ni,ij,nj->n", jacobian, self.covariance[1:, 1:], jacobian)
        return jacobian @ self.coefficients[1:] / np.sqrt(variance)


def fit_polynomial(
    x: Sequence[float], losses: Sequence[float], standard_errors: Sequence[float], *, skew: float = 0.0
) -> Curve:
    """Fit a quadratic or cubic to at least three losses by weighted least squares.

    Args:
        x: Positive hyperparameter values, after the transform of a `Scale`.
        losses: Mean loss at each x.
        standard_errors: Standard errors of the losses.
        skew: Standard deviation of the prior on the cubic coefficient q; 0 fits a quadratic.
    """
    best = x[int(np.argmin(losses))]
    u = np.log(np.array(x) / best)
    num_coefficients = 4 if skew else 3
    powers = np.vander(u, num_coefficients, increasing=True)  # [values, coefficients]

    # Dividing each row by its standard error turns the problem into ordinary least squares.
    design = powers / np.array(standard_errors)[:, None]
    y = np.array(losses) / standard_errors
    if skew:
        # The prior is one more observation: q = 0, with the standard error `skew`.
        design = np.vstack([design, [0, 0, 0, 1 / skew]])
        y = np.append(y, 0)

    inverse = np.linalg.pinv(design)  # the weights can span too many decades for the normal equations
    covariance = inverse @ inverse.T
    coefficients = inverse @ y

    df = len(y) - num_coefficients
    if not df:
        return Curve(best, coefficients, covariance, misfit=None)
    residuals = y - design @ coefficients
    chi_squared = float((residuals**2).sum())
    misfit = math.sqrt(chi_squared / df)
    return Curve(best, coefficients, covariance * max(1.0, misfit) ** 2, misfit)


@dataclass(frozen=True)
class FittedMinimum:
    """A fitted curve and its minimum.

    Attributes:
        interval: 95% CI of the optimum.
        plateau: Range in which the fitted loss is within `equivalence_margin` (see `fit_optimum`) of the minimum.
    """

    curve: Curve
    optimum: float
    interval: Bounds
    plateau: Bounds


@dataclass(frozen=True)
class OptimumFit:
    """The estimated optimum of a hyperparameter.

    Attributes:
        best: The tested value with the lowest mean loss.
        interval: 95% CI of the optimum. Without a fit, it covers all tested values that are not significantly worse
            than the best, and extends to the next tested value on each side.
        minimum: The fitted minimum; None if the values are too few or too far apart, or their losses too similar.
        diverged: Value → (diverged runs, total runs), for values with a diverged run.
        values_outside: Values to test next outside the tested range, on each side where the CI is unbounded. If the CI
            is unbounded on both sides and no curve was fitted, the grid is extended only past an end that holds the
            best value.
        values_between: Values to test next if the optimum is bracketed but no curve could be fitted.
    """

    best: float
    interval: Bounds
    minimum: FittedMinimum | None
    diverged: Mapping[float, tuple[int, int]]
    values_outside: tuple[float, ...]
    values_between: tuple[float, ...]


def fit_optimum(
    losses_by_value: LossesByValue,
    seed_variance: SeedVariance | None,
    *,
    equivalence_margin: float = DEFAULT_TIE_MARGIN,
    scale: Scale = LOG_SCALE,
) -> OptimumFit | None:
    """Estimate the optimum of a hyperparameter.

    Args:
        losses_by_value: Losses of runs in which all other settings are equal.
        seed_variance: If None, no curve is fitted and the value with the lowest mean is taken as best.
        equivalence_margin: Smaller loss differences are negligible. In nats per token.
        scale: The axis on which the curve is fitted.

    Returns:
        None if every value has a diverged run.
    """
    values = sorted(losses_by_value)
    # Treat each value as a recipe that is named by its index.
    recipes = {str(index): losses_by_value[value] for index, value in enumerate(values)}
    means = {}
    for name, seed_losses in select_non_diverged_recipes(recipes).items():
        means[int(name)] = math.fsum(seed_losses.values()) / len(seed_losses)
    if not means:
        return None
    best_index = min(means, key=lambda index: means[index])

    contenders = [best_index]
    minimum = None
    if seed_variance is not None:
        contenders = [int(name) for name in select_best_subset(recipes, seed_variance)]
        minimum = _fit_minimum(losses_by_value, means, best_index, seed_variance, equivalence_margin, scale)

    low = _get_or_none(values, min(contenders) - 1)
    high = _get_or_none(values, max(contenders) + 1)
    if minimum:
        # The slope is imprecise at the ends of the fit, so a significantly worse value can give a tighter bound.
        # Intersect both intervals, ignoring any bound that would exclude the optimum.
        fitted_low, fitted_high = minimum.interval
        lows = [bound for bound in (fitted_low, low) if bound is not None and bound < minimum.optimum]
        highs = [bound for bound in (fitted_high, high) if bound is not None and bound > minimum.optimum]
        low = max(lows, default=None)
        high = min(highs, default=None)
        minimum = replace(minimum, interval=(low, high))

    diverged = {}
    for value, runs in losses_by_value.items():
        num_diverged = sum(not math.isfinite(loss) for loss in runs.values())
        if num_diverged:
            diverged[value] = (num_diverged, len(runs))

    # Suggest the values to test next.
    x = [scale.x(value) for value in values]
    is_open = (low is None, high is None)
    between: tuple[float, ...] = ()
    if minimum is None and not any(is_open):
        best_and_neighbours = x[max(0, best_index - 1) : best_index + 2]
        between = _refine_grid(best_and_neighbours)
    if minimum is None and all(is_open):  # a flat response is extended only where its best value is at an edge
        is_open = (best_index == 0, best_index == len(x) - 1)
    outside = _extend_grid(x, is_open)

    return OptimumFit(
        best=values[best_index],
        interval=(low, high),
        minimum=minimum,
        diverged=diverged,
        values_outside=tuple(map(scale.value, outside)),
        values_between=tuple(map(scale.value, between)),
    )


def _get_or_none(values: Sequence[float], index: int) -> float | None:
    return values[index] if 0 <= index < len(values) else None


def _fit_minimum(
    losses_by_value: LossesByValue,
    means: Mapping[int, float],
    best_index: int,
    seed_variance: SeedVariance,
    equivalence_margin: float,
    scale: Scale,
) -> FittedMinimum | None:
    """Fit a cubic to the values near the best value; return None if they do not determine a minimum."""
    # Widen the window from the best value. A diverged value has no mean, so it also ends the window.
    best_loss = means[best_index]
    first = last = best_index
    while means.get(first - 1, math.inf) <= best_loss + FIT_WINDOW:
        first -= 1
    while means.get(last + 1, math.inf) <= best_loss + FIT_WINDOW:
        last += 1
    values = sorted(losses_by_value)
    window = values[first : last + 1]
    x = [scale.x(value) for value in window]
    ratios = [b / a for a, b in pairwise(x) if b / a > _RATIO_TOLERANCE]  # near-duplicates do not constrain a curve
    if len(ratios) < 2 or max(ratios) > MAX_GRID_RATIO * _RATIO_TOLERANCE:
        return None

    # If all values have the same seeds, the seed effect shifts the whole curve without moving its minimum.
    window_runs = [losses_by_value[value] for value in window]
    same_seeds = all(runs.keys() == window_runs[0].keys() for runs in window_runs)
    if seed_variance.has_seed_effect and same_seeds:
        variances = [seed_variance.residual_sd**2] * len(window)
        df = seed_variance.residual_df
    else:
        variances = [seed_variance.variance(runs.values()).value for runs in window_runs]
        df = seed_variance.df
    if min(variances) == 0:
        return None
    seed_errors = [math.sqrt(variance / len(runs)) for variance, runs in zip(variances, window_runs, strict=True)]
    losses = [means[index] for index in range(first, last + 1)]

    # A parabola tests for significant curvature, and sets the prior of the cubic term.
    critical_t = t_quantile(0.975, df)
    parabola = fit_polynomial(x, losses, seed_errors)
    if parabola.curvature < critical_t:
        return None
    skew = max(float(parabola.coefficients[2]), _MIN_SKEW)

    total_errors = []
    for seed_error, loss in zip(seed_errors, losses, strict=True):
        model_error = LACK_OF_FIT * (loss - best_loss)
        total_error = math.hypot(seed_error, model_error)
        total_errors.append(max(total_error, _MIN_STANDARD_ERROR))
    curve = fit_polynomial(x, losses, total_errors, skew=skew)

    # Search for the minimum up to the next tested value on each side of the window.
    previous_value = _get_or_none(values, first - 1)
    next_value = _get_or_none(values, last + 1)
    start = x[0] if previous_value is None else scale.x(previous_value)
    stop = x[-1] if next_value is None else scale.x(next_value)
    grid = np.geomspace(start, stop, _GRID_POINTS)
    fitted_losses = curve.loss(grid)
    lowest = int(np.argmin(fitted_losses))
    if lowest in (0, _GRID_POINTS - 1):  # no interior minimum
        return None

    def find_range(is_inside: np.ndarray) -> Bounds:
        """Find the nearest value on each side of the minimum at which a mask over the grid is false."""
        outside = np.flatnonzero(~is_inside)
        below = outside[outside < lowest]
        above = outside[outside > lowest]
        low = scale.value(float(grid[below[-1]])) if len(below) else previous_value
        high = scale.value(float(grid[above[0]])) if len(above) else next_value
        return low, high

    return FittedMinimum(
        curve=curve,
        optimum=scale.value(float(grid[lowest])),
        interval=find_range(abs(curve.slope(grid)) <= critical_t),
        plateau=find_range(fitted_losses <= fitted_losses[lowest] + equivalence_margin),
    )


def _extend_grid(x: Sequence[float], is_open: tuple[bool, bool]) -> tuple[float, ...]:
    """Suggest two values beyond each open side, with the local grid ratio clipped to the range that a fit needs.

    For example, the grid [1, 10] that is open above gives (20, 40).
    """
    ratios = [b / a for a, b in pairwise(x)] or [MAX_GRID_RATIO]
    steps = [min(max(MIN_GRID_RATIO, ratio), MAX_GRID_RATIO) for ratio in ratios]

    is_open_below, is_open_above = is_open
    suggestions: list[float] = []
    if is_open_below:
        suggestions += [x[0] / steps[0] ** 2, x[0] / steps[0]]
    if is_open_above:
        suggestions += [x[-1] * steps[-1], x[-1] * steps[-1] ** 2]
    return tuple(suggestions)


def _refine_grid(x: Sequence[float]) -> tuple[float, ...]:
    """Suggest the geometric midpoints of neighbouring values that are far enough apart."""
    return tuple(math.sqrt(a * b) for a, b in pairwise(x) if b / a > MIN_GRID_RATIO * _RATIO_TOLERANCE)


# --- transfer across model sizes --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Transfer:
    """The scaling of an optimum with model size.

    Attributes:
        sizes: Parameter counts N, ascending.
        slope: The exponent b.
        interval: 95% confidence interval (CI) of b.
        loss_increase: Loss increase from using the smallest model's optimum for the largest model, in nats per token.
        max_loss_increase: Upper bound of the 95% CI of `loss_increase`, in nats per token.
    """

    sizes: tuple[int, ...]
    slope: float
    interval: tuple[float, float]
    loss_increase: float = field(metadata=json_key("cost"))
    max_loss_increase: float = field(metadata=json_key("most"))


def fit_transfer(minima: Mapping[int, FittedMinimum]) -> Transfer | None:
    """Fit a random-effects regression line to the optima, with weights 1 / (standard error² + POWER_LAW_SD²).

    Args:
        minima: Parameter count → fitted minimum, all fitted on a logarithmic axis.

    Returns:
        None if there is only one size, or if any optimum may be outside its tested range.
    """
    sizes = sorted(minima)
    intervals = [minima[size].interval for size in sizes]
    if len(sizes) < 2 or any(None in interval for interval in intervals):
        return None

    log_optima = np.log([minima[size].optimum for size in sizes])
    log_half_widths = [math.log(high / low) / 2 for low, high in intervals if low and high]
    standard_errors = np.array(log_half_widths) / _Z_95
    weights = 1 / (standard_errors**2 + POWER_LAW_SD**2)

    log_sizes = np.log(sizes)
    x = log_sizes - np.average(log_sizes, weights=weights)
    precision = (weights * x) @ x
    slope = float((weights * x) @ log_optima / precision)
    slope_error = float(precision**-0.5)
    half_width = _Z_95 * slope_error

    # To second order, missing the largest model's optimum by u on the log axis costs c u².
    curvature = float(minima[sizes[-1]].curve.coefficients[2])
    log_distance = abs(float(log_optima[-1] - log_optima[0]))
    max_log_distance = log_distance + _Z_95 * math.hypot(standard_errors[0], standard_errors[-1])
    return Transfer(
        sizes=tuple(sizes),
        slope=slope,
        interval=(slope - half_width, slope + half_width),
        loss_increase=curvature * log_distance**2,
        max_loss_increase=curvature * max_log_distance**2,
    )
