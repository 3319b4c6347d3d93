"""Extrapolate the final loss and the best learning rate to a larger model or token budget.

N is the number of parameters, D the number of training tokens, and losses are in nats per token. Free exponents fit the
quirks of the smallest models, so the curvature is fixed, the curve passes through the largest run, and the error term
is empirical. The constants were chosen on published runs; see docs/appendix/methods.md.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from llama_c4.config.errors import DataError
from llama_c4.results.stats.optimum_fit import POWER_LAW_SD, OptimumFit

FLOOR = 0.6
"""The loss that the curve approaches, as a fraction of the largest run's loss. Not an estimate of the entropy."""
SIZE_ERROR, BUDGET_ERROR = 0.12, 0.2
"""Standard deviation (sd) of the model error, as a fraction of the predicted decrease in loss."""
BUDGET_EXPONENT = 0.4
MIN_SEED_SD = 0.005
LR_SLOPE, LR_SLOPE_SD = -0.4, 0.25
"""Normal prior on the slope of ln(best learning rate) over ln N."""
MUP_LR_SLOPE = -0.2
"""The prior's mean under muP and CompleteP, whose factors already account for the width. From one toy ladder."""
MIN_SPACING = 1.6
"""Smallest ratio between the two sizes, or the two budgets, that define a curve."""
MAX_SIZE_RATIO, MAX_BUDGET_RATIO = 30, 8
MIN_TOKENS_PER_PARAMETER = 18
TOLERANCE = 0.02
"""Relative difference within which two sizes, budgets or ratios D/N count as equal."""
Z_95 = 1.96
CONSTANTS = {
    "floor": FLOOR,
    "size_error": SIZE_ERROR,
    "budget_error": BUDGET_ERROR,
    "budget_exponent": BUDGET_EXPONENT,
    "min_seed_sd": MIN_SEED_SD,
    "lr_slope": LR_SLOPE,
    "mup_lr_slope": MUP_LR_SLOPE,
    "lr_slope_sd": LR_SLOPE_SD,
    "lr_lack_of_fit": POWER_LAW_SD,
}

Point = tuple[int, float]
"""A size N or a budget D, and its loss."""
Ladder = Mapping[tuple[int, int], float]
"""(N, D) → finite mean loss."""


class ExtrapolationError(DataError):
    """The runs do not support a prediction. The message names the run that would help."""


class TooFewRunsError(ExtrapolationError):
    """A second size or budget is missing."""


@dataclass(frozen=True)
class Normal:
    """A normal predictive distribution."""

    mean: float
    sd: float

    @property
    def interval(self) -> tuple[float, float]:
        """The central 95% interval."""
        return self.mean - Z_95 * self.sd, self.mean + Z_95 * self.sd


def is_close(a: float, b: float) -> bool:
    """Check whether two sizes, budgets or ratios count as equal."""
    return math.isclose(a, b, rel_tol=TOLERANCE)


def extrapolate_size(small: Point, large: Point, parameters: float, seed_sd: float = 0.0) -> Normal:
    """Predict one run's loss at size N from (N1, L1) and (N2, L2), all at the same D/N.

    m = E + (L2 - E) ((L2 - E) / (L1 - E))^u, with E = 0.6 L2 and u = ln(N / N2) / ln(N2 / N1). The variance adds the
    model error, the new run's seed variance, and the seed variance of L1 and L2 propagated to m.
    """
    n1, l1 = small
    n2, l2 = large
    floor = FLOOR * l2
    u = math.log(parameters / n2) / math.log(n2 / n1)
    small_excess = l1 - floor
    large_excess = l2 - floor
    excess = large_excess * (large_excess / small_excess) ** u

    model_error = SIZE_ERROR * (large_excess - excess)
    # The three terms are for the new run, |dm/dL1| and dm/dL2, with E held fixed.
    seed_gain = math.hypot(1, u * excess / small_excess, (1 + u) * excess / large_excess)
    seed_error = max(MIN_SEED_SD, seed_sd) * seed_gain
    return Normal(floor + excess, math.hypot(model_error, seed_error))


def extrapolate_budget(short: Point, long: Point, tokens: float, seed_sd: float = 0.0) -> Normal:
    """Predict one run's loss at budget D from (D1, L1) and (D2, L2) of the same size, with L = E + B D^-0.4."""
    d1, l1 = short
    d2, l2 = long
    # Eliminating E and B gives L = L2 - weight (L1 - L2).
    weight = (1 - (tokens / d2) ** -BUDGET_EXPONENT) / ((d2 / d1) ** BUDGET_EXPONENT - 1)
    decrease = weight * (l1 - l2)

    model_error = BUDGET_ERROR * decrease
    seed_gain = math.hypot(1, weight, 1 + weight)  # for the new run, L1 and L2
    seed_error = max(MIN_SEED_SD, seed_sd) * seed_gain
    return Normal(l2 - decrease, math.hypot(model_error, seed_error))


def predict_loss(
    ladder: Ladder, parameters: int, tokens: int, seed_sd: float = 0.0
) -> tuple[Normal, tuple[Point, ...]]:
    """Predict the loss of a run from the smaller and shorter runs of one recipe.

    A size without a run at the target's D/N is first moved there by `extrapolate_budget`. The larger size's sd from
    that step is added linearly, because adding variances covered too few published runs.

    Returns:
        The prediction, and the two (N, loss) through which its curve passes; none if the target's own size was used.

    Raises:
        ExtrapolationError: The runs are too few, too close or too far from the target, or their loss does not decrease.
    """
    ratio = tokens / parameters
    at_ratio: dict[int, Normal] = {}
    errors: list[ExtrapolationError] = []
    usable_sizes = {n for n, _ in ladder if n < parameters or is_close(n, parameters)}
    for size in sorted(usable_sizes, reverse=True):
        budgets = {d: loss for (n, d), loss in ladder.items() if n == size}
        try:
            at_ratio[size] = _move_to_budget(budgets, size, ratio * size, seed_sd)
        except ExtrapolationError as error:
            errors.append(error)
    if not at_ratio:
        if errors:
            raise errors[0]
        raise TooFewRunsError(f"no finished run has fewer than {parameters:,} parameters")

    # The curve passes through the largest size n2, and the largest size n1 that is far enough below it.
    n2 = max(at_ratio)
    if is_close(n2, parameters):
        return at_ratio[n2], ()
    n1 = max((size for size in at_ratio if n2 / size >= MIN_SPACING), default=None)
    if n1 is None:
        if errors:
            raise errors[0]
        problem = "only one size has finished" if len(at_ratio) == 1 else f"the sizes are within {MIN_SPACING}x"
        raise TooFewRunsError(
            f"{problem}. Add a run with at most {int(n2 / MIN_SPACING):,} parameters, at {ratio:.3g} tokens per "
            "parameter"
        )

    l1, l2 = at_ratio[n1].mean, at_ratio[n2].mean
    if l2 >= l1 or l2 <= 0:
        raise ExtrapolationError(
            f"expected a positive loss that decreases with size, but it is {l1:.4f} at {n1:,} parameters and "
            f"{l2:.4f} at {n2:,}. Run the larger size with other learning rates"
        )
    if parameters / n2 > MAX_SIZE_RATIO:
        raise ExtrapolationError(
            f"the target is {parameters / n2:.3g}x the largest run; the limit is {MAX_SIZE_RATIO}x. Add a run with at "
            f"least {math.ceil(parameters / MAX_SIZE_RATIO):,} parameters"
        )

    small, large = (n1, l1), (n2, l2)
    prediction = extrapolate_size(small, large, parameters, seed_sd)
    return Normal(prediction.mean, prediction.sd + at_ratio[n2].sd), (small, large)


def _move_to_budget(losses: Mapping[int, float], size: int, tokens: float, seed_sd: float) -> Normal:
    """Return a size's loss at a budget: as measured, with sd 0, or extrapolated from two shorter budgets."""
    nearest = min(sorted(losses), key=lambda budget: abs(budget - tokens))
    if is_close(nearest, tokens):
        return Normal(losses[nearest], 0.0)

    usable = [budget for budget in losses if MIN_TOKENS_PER_PARAMETER * size <= budget < tokens]
    d2 = max(usable, default=0)
    d1 = max((budget for budget in usable if d2 / budget >= MIN_SPACING), default=None)
    if d1 is None:
        raise TooFewRunsError(
            f"the size {size:,} has neither a run at {tokens / size:.3g} tokens per parameter, nor two shorter runs "
            f"{MIN_SPACING}x apart with at least {MIN_TOKENS_PER_PARAMETER}. Add a run of that size with "
            f"{round(tokens):,} tokens"
        )
    if tokens / d2 > MAX_BUDGET_RATIO * (1 + TOLERANCE):
        raise ExtrapolationError(
            f"the budget is {tokens / d2:.3g}x the longest run of the size {size:,}; the limit is {MAX_BUDGET_RATIO}x. "
            f"Add a run of that size with at least {math.ceil(tokens / MAX_BUDGET_RATIO):,} tokens"
        )
    if losses[d2] >= losses[d1]:
        raise ExtrapolationError(
            f"the loss of the size {size:,} does not decrease from {d1:,} to {d2:,} tokens. Run the longer budget with "
            "other learning rates"
        )
    return extrapolate_budget((d1, losses[d1]), (d2, losses[d2]), tokens, seed_sd)


def estimate_log_optimum(fit: OptimumFit, tested: Iterable[float]) -> Normal | None:
    """Convert a fitted optimum to ln(optimum) and its standard error; None if the best value is at the grid's edge.

    Without a fitted curve the optimum is taken as uniform in its bracket. An open bracket ends where the grid ends.
    """
    lowest, *_, highest = sorted([*tested, fit.best])
    if fit.best in (lowest, highest):
        return None

    low = math.log(fit.interval[0] or lowest)
    high = math.log(fit.interval[1] or highest)
    if fit.minimum is None or None in fit.interval:
        uniform_sd = (high - low) / math.sqrt(12)
        return Normal((low + high) / 2, uniform_sd)
    return Normal(math.log(fit.minimum.optimum), (high - low) / (2 * Z_95))


def predict_log_lr(log_optima: Mapping[int, Normal], parameters: int, prior_slope: float = LR_SLOPE) -> Normal:
    """Predict ln(best learning rate) at size N by weighted regression on ln N, with a normal prior on the slope.

    Args:
        log_optima: Size → ln(best learning rate) and its standard error. One size is enough.
        prior_slope: The prior's mean. With another mean, the rule applies to other hyperparameters.
    """
    sizes = sorted(log_optima)
    x = np.log(np.array(sizes, dtype=float))
    y = np.array([log_optima[size].mean for size in sizes])
    standard_errors = np.array([log_optima[size].sd for size in sizes])
    weights = 1 / (standard_errors**2 + POWER_LAW_SD**2)
    x_mean = np.average(x, weights=weights)
    y_mean = np.average(y, weights=weights)

    # The posterior slope is the precision-weighted mean of the least-squares slope and the prior's mean.
    prior_precision = LR_SLOPE_SD**-2
    precision = weights @ (x - x_mean) ** 2 + prior_precision
    cross_products = weights @ ((x - x_mean) * (y - y_mean))
    slope = (cross_products + prior_slope * prior_precision) / precision

    distance = math.log(parameters) - x_mean
    # The terms are the true optimum's deviation from the line, the intercept's error and the slope's error.
    variance = POWER_LAW_SD**2 + 1 / weights.sum() + distance**2 / precision
    return Normal(float(y_mean + slope * distance), math.sqrt(variance))
