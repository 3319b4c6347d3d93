"""Scalar access to SciPy's distributions. Degrees of freedom may be fractional or infinite.

SciPy is imported on first use, so that `--help` and configuration errors do not wait for it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache, lru_cache

import numpy as np


def t_tail(t: float, df: float) -> float:
    """Compute the two-sided p-value P(|T| > |t|) of Student's t."""
    from scipy.special import stdtr

    return float(2 * stdtr(df, -abs(t)))


def t_quantile(level: float, df: float) -> float:
    """Compute a quantile of Student's t, such as 2.776 for level 0.975 and 4 degrees of freedom."""
    from scipy.special import ndtri, stdtrit

    return float(ndtri(level) if math.isinf(df) else stdtrit(df, level))


def f_tail(f: float, numerator_df: float, denominator_df: float) -> float:
    """Compute P(F > f) for a ratio of two variance estimates."""
    from scipy.special import chdtrc, fdtrc

    if math.isinf(denominator_df):
        return float(chdtrc(numerator_df, numerator_df * f))
    return float(fdtrc(numerator_df, denominator_df, f))


@cache
def minimum_detectable_effect(df: float, *, power: float = 0.8, level: float = 0.95) -> float:
    """Compute the minimum detectable effect of a two-sided t-test, in standard errors."""
    from scipy.stats import ncf, ncx2

    critical = t_quantile((1 + level) / 2, df)

    def excess_power(effect: float) -> float:
        # T² is noncentral F, which covers both tails at once.
        if math.isinf(df):
            return float(ncx2.sf(critical**2, 1, effect**2)) - power
        return float(ncf.sf(critical**2, 1, df, effect**2)) - power

    with np.errstate(divide="ignore"):  # SciPy 1.13 warns at 1 degree of freedom, although its result is correct
        return find_root(excess_power, 1e-3, 2 * critical + 4)


def tukey_tail(t: float, groups: int, df: float) -> float:
    """Compute the p-value of a t statistic, adjusted for all pairwise comparisons of `groups` means.

    This equals `scipy.stats.studentized_range.sf(|t| √2, groups, df)` to within 1e-4. SciPy evaluates a double
    integral, which is too slow for thousands of comparisons, so we tabulate the inner integral once per number of
    groups.
    """
    unadjusted = t_tail(t, df)
    if groups == 2:
        return unadjusted
    scales, weights = build_scale_quadrature(df)
    tail = float(weights @ np.exp(np.interp(abs(t) * math.sqrt(2) * scales, *_log_range_tail(groups))))
    # Bonferroni's bound takes over in the far tail, below the precision of the table.
    return min(max(tail, unadjusted), math.comb(groups, 2) * unadjusted, 1.0)


@lru_cache(maxsize=1024)
def tukey_critical(groups: int, df: float) -> float:
    """Compute the half-width of simultaneous 95% CIs for all pairs of `groups` means, in standard errors."""
    if groups == 2:
        return t_quantile(0.975, df)
    return find_root(lambda t: 0.05 - tukey_tail(t, groups, df), 1.9, 8 * t_quantile(0.975, df))


@cache
def _log_range_tail(groups: int) -> tuple[np.ndarray, np.ndarray]:
    """Tabulate r and ln P(range of `groups` standard normal values > r)."""
    from scipy.stats import studentized_range

    ranges = np.linspace(0, 14, 701)
    return ranges, np.log(np.maximum(studentized_range.sf(ranges, groups, math.inf), 1e-12))


def build_scale_quadrature(df: float, *, points: int = 801) -> tuple[np.ndarray, np.ndarray]:
    """Build quadrature nodes and weights, [points] each, for the ratio of sample sd to true sd, sqrt(χ²_df / df)."""
    if math.isinf(df):
        return np.ones(1), np.ones(1)
    logs = np.linspace(-14 / math.sqrt(df), math.log(1 + 6 / math.sqrt(df)), points)
    scales = np.exp(logs)
    density = df * (logs - scales**2 / 2)
    weights = np.exp(density - density.max())
    return scales, weights / weights.sum()


def find_root(function: Callable[[float], float], low: float, high: float) -> float:
    """Find the zero of an increasing function, clipped to [low, high]."""
    from scipy.optimize import brentq

    if function(low) >= 0:
        return low
    return high if function(high) <= 0 else float(brentq(function, low, high))
