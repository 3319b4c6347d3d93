"""How the optimum x* of a setting moves with the size of the model: ln x* = a + b ln N, for N parameters."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from statistics import NormalDist

import numpy as np

from llama_c4.stats.optimum_fit import Valley

POWER_LAW_SD = 0.15
"""Assumed sd of the true ln x* around the line. Two or three sizes are too few to estimate this lack of fit."""
_REACH = NormalDist().inv_cdf(0.975)


@dataclass(frozen=True)
class Transfer:
    """
    Attributes:
        sizes: N, the smallest first.
        slope: b.
        interval: Where b lies, 95%.
        cost: What the optimum of the smallest size costs at the largest, nats per target.
        most: The upper end of its 95% interval.
    """

    sizes: tuple[int, ...]
    slope: float
    interval: tuple[float, float]
    cost: float
    most: float


def transfer(valleys: Mapping[int, Valley]) -> Transfer | None:
    """Fit a random-effects regression line to the optima, with weights 1 / (error² + POWER_LAW_SD²).

    Args:
        valleys: Size → the valley of the loss, on one scale.
    Returns:
        None for a single size, and where the optimum of one may lie beyond the tested values.
    """
    sizes = sorted(valleys)
    ends = [valleys[size].interval for size in sizes]
    if len(sizes) < 2 or any(None in own for own in ends):
        return None
    optima = np.log([valleys[size].optimum for size in sizes])
    errors = np.array([math.log(high / low) / 2 / _REACH for low, high in ends if low and high])
    x, weights = np.log(sizes), 1 / (errors**2 + POWER_LAW_SD**2)
    x = x - np.average(x, weights=weights)
    slope, error = float(weights * x @ optima / (weights * x @ x)), float((weights * x @ x) ** -0.5)
    apart, curvature = abs(float(optima[-1] - optima[0])), float(valleys[sizes[-1]].curve.terms[2])
    most = apart + _REACH * math.hypot(errors[0], errors[-1])
    reach = _REACH * error
    return Transfer(tuple(sizes), slope, (slope - reach, slope + reach), curvature * apart**2, curvature * most**2)
