"""Compute tail probabilities and quantiles with SciPy. Degrees of freedom (`df`) may be fractional or infinite.

SciPy is imported on first use, so that `--help` and configuration errors do not wait for it.
"""

import math
from collections.abc import Callable
from functools import cache, lru_cache

import numpy as np
lazy from scipy.optimize import brentq
lazy from scipy.special import chdtrc, chndtr, fdtrc, ncfdtr, ndtri, stdtr, stdtrit
lazy from scipy.stats import studentized_range

DEFAULT_CONFIDENCE = 0.95


def t_tail(t: float, df: float) -> float:
    """Compute the two-sided p-value P(|T| > |t|) of Student's t."""
    return float(2 * stdtr(df, -abs(t)))


def t_quantile(level: float, df: float) -> float:
    """Compute a quantile of Student's t, such as 2.776 for level 0.975 and 4 degrees of freedom."""
    return float(ndtri(level) if math.isinf(df) else stdtrit(df, level))


def f_tail(f: float, numerator_df: float, denominator_df: float) -> float:
    """Compute P(F > f) for a ratio of two variance estimates."""
    if math.isinf(denominator_df):
        return float(chdtrc(numerator_df, numerator_df * f))
    return float(fdtrc(numerator_df, denominator_df, f))


@cache
def minimum_detectable_effect(df: float, *, power: float = 0.8, level: float = 0.95) -> float:
    """Compute the smallest true effect, in standard errors, that a two-sided t-test detects with the given power."""
    critical = t_quantile((1 + level) / 2, df)

    def excess_power(effect: float) -> float:
        # T² is noncentral F, which covers both tails at once.
        if math.isinf(df):
            miss_probability = chndtr(critical**2, 1, effect**2)
        else:
            miss_probability = ncfdtr(1, df, effect**2, critical**2)
        return 1 - float(miss_probability) - power

    return find_root(excess_power, 1e-3, 2 * critical + 4)


def tukey_tail(t: float, num_groups: int, df: float) -> float:
    """Compute the p-value of a t statistic, adjusted for all pairwise comparisons of `num_groups` means (Tukey).

    This equals `scipy.stats.studentized_range.sf(|t| √2, num_groups, df)` to within 1e-4. SciPy evaluates a double
    integral, which is too slow for thousands of comparisons, so we tabulate the inner integral once per number of
    groups.
    """
    unadjusted = t_tail(t, df)
    if num_groups == 2:
        return unadjusted

    # Average the tail for a known standard deviation over the distribution of its estimate.
    scales, weights = build_scale_quadrature(df)
    table_ranges, table_log_tails = _log_range_tail(num_groups)
    ranges = abs(t) * math.sqrt(2) * scales
    log_tails = np.interp(ranges, table_ranges, table_log_tails)
    tail = float(weights @ np.exp(log_tails))

    # Bonferroni's bound takes over in the far tail, below the precision of the table.
    bonferroni_bound = math.comb(num_groups, 2) * unadjusted
    return min(max(tail, unadjusted), bonferroni_bound, 1.0)


@lru_cache(maxsize=1024)
def tukey_critical(num_groups: int, df: float, level: float = DEFAULT_CONFIDENCE) -> float:
    """Compute the half-width of Tukey's simultaneous confidence intervals, in standard errors."""
    unadjusted = t_quantile((1 + level) / 2, df)
    if num_groups == 2:
        return unadjusted
    alpha = round(1 - level, 12)  # in floating point, 1 - 0.95 is not 0.05
    return find_root(lambda t: alpha - tukey_tail(t, num_groups, df), low=min(1.9, unadjusted), high=8 * unadjusted)


@cache
def _log_range_tail(num_groups: int) -> tuple[np.ndarray, np.ndarray]:
    """Tabulate r and ln P(range of `num_groups` standard normal values > r)."""
    ranges = np.linspace(0, 14, 701)
    tails = studentized_range.sf(ranges, num_groups, math.inf)
    return ranges, np.log(np.maximum(tails, 1e-12))


def build_scale_quadrature(df: float, *, points: int = 801) -> tuple[np.ndarray, np.ndarray]:
    """Build a quadrature rule for the ratio of the sample to the true standard deviation, sqrt(χ²_df / df).

    Returns:
        Nodes and weights, [points] each; a single node at 1 if `df` is infinite.
    """
    if math.isinf(df):
        return np.ones(1), np.ones(1)

    # The density of ln(scale) has a long left tail, so the grid extends further to the left.
    lowest_log_scale = -14 / math.sqrt(df)
    highest_log_scale = math.log(1 + 6 / math.sqrt(df))
    log_scales = np.linspace(lowest_log_scale, highest_log_scale, points)
    scales = np.exp(log_scales)

    log_density = df * (log_scales - scales**2 / 2)  # of ln(scale), up to a constant
    weights = np.exp(log_density - log_density.max())
    return scales, weights / weights.sum()


def find_root(function: Callable[[float], float], low: float, high: float) -> float:
    """Find the zero of an increasing function, clipped to [low, high]."""
    if function(low) >= 0:
        return low
    if function(high) <= 0:
        return high
    return float(brentq(function, low, high))
