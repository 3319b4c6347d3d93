"""Fit how a hyperparameter's optimum x* scales with the number of parameters N: ln x* = a + b ln N."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import NormalDist

import numpy as np

from llama_c4.studies.stats.optimum_fit import FittedMinimum

POWER_LAW_SD = 0.15
"""Assumed standard deviation of the true ln x* around the line. Two or three model sizes are too few to estimate it."""
_Z_95 = NormalDist().inv_cdf(0.975)


@dataclass(frozen=True)
class Transfer:
    """The scaling of an optimum with model size. The field names are JSON keys.

    Attributes:
        sizes: Parameter counts N, ascending.
        slope: The exponent b.
        interval: 95% confidence interval (CI) of b.
        cost: Loss increase from using the smallest model's optimum for the largest model, in nats per token.
        most: Upper bound of the 95% CI of `cost`, in nats per token.
    """

    sizes: tuple[int, ...]
    slope: float
    interval: tuple[float, float]
    cost: float
    most: float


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
    standard_errors = np.array([math.log(high / low) / 2 / _Z_95 for low, high in intervals if low and high])
    x, weights = np.log(sizes), 1 / (standard_errors**2 + POWER_LAW_SD**2)
    x = x - np.average(x, weights=weights)
    slope, slope_error = float(weights * x @ log_optima / (weights * x @ x)), float((weights * x @ x) ** -0.5)
    log_distance, curvature = abs(float(log_optima[-1] - log_optima[0])), float(minima[sizes[-1]].curve.coefficients[2])
    max_log_distance = log_distance + _Z_95 * math.hypot(standard_errors[0], standard_errors[-1])
    half_width = _Z_95 * slope_error
    return Transfer(
        tuple(sizes),
        slope,
        (slope - half_width, slope + half_width),
        curvature * log_distance**2,
        curvature * max_log_distance**2,
    )
