"""Scaling of an optimum with model size, on simulated curves with a known exponent."""

import math
from dataclasses import replace

import numpy as np
import pytest

from llama_c4.results.stats.optimum_fit import fit_optimum, fit_transfer
from llama_c4.results.stats.seed_variance import SeedVariance

SIZES = (20_000_000, 50_000_000, 90_000_000)
GRID = [0.004 * 2 ** (step / 2) for step in range(-4, 4)]
NOISE = 0.0035


def fit_minima(slope, sizes=SIZES, random=None):
    minima = {}
    for size in sizes:
        u = [math.log(value / 0.004) - slope * math.log(size / SIZES[0]) for value in GRID]
        errors = np.zeros((len(GRID), 3)) if random is None else random.normal(0, NOISE, (len(GRID), 3))
        cells = {
            value: dict(enumerate((3 + 0.03 * x**2 + seed_errors).tolist()))
            for value, x, seed_errors in zip(GRID, u, errors, strict=True)
        }
        minima[size] = fit_optimum(cells, SeedVariance.from_sd(NOISE)).minimum
    return minima


def test_noiseless_fit_recovers_the_exponent():
    fit = fit_transfer(fit_minima(-0.3))
    assert fit.slope == pytest.approx(-0.3, abs=0.01)
    assert (
        fit.loss_increase == pytest.approx(0.03 * (0.3 * math.log(4.5)) ** 2, rel=0.1)
        and fit.max_loss_increase > fit.loss_increase
    )


@pytest.mark.slow
def test_intervals_cover_the_true_exponent_and_cost():
    random, covered, below, repeats = np.random.default_rng(4), 0, 0, 300
    for _ in range(repeats):
        minima = fit_minima(-0.2, random=random)
        fit = fit_transfer(minima) if all(minima.values()) else None
        covered += fit is None or fit.interval[0] <= -0.2 <= fit.interval[1]
        below += fit is None or 0.03 * (0.2 * math.log(4.5)) ** 2 <= fit.max_loss_increase
    assert min(covered, below) / repeats >= 0.91


def test_there_is_no_slope_without_bounded_optima():
    assert fit_transfer(fit_minima(0, SIZES[:1])) is None
    minima = fit_minima(0)
    assert fit_transfer(minima | {SIZES[1]: replace(minima[SIZES[1]], interval=(None, 0.005))}) is None


@pytest.mark.slow
def test_the_interval_allows_for_optima_that_deviate_from_the_line():
    rng, template, covered = np.random.default_rng(0), fit_minima(0)[SIZES[0]], 0
    for _ in range(1000):
        optima = np.exp(-0.3 * np.log(SIZES) + rng.normal(0, math.hypot(0.15, 0.05), 3))
        fits = [replace(template, optimum=x, interval=tuple(x * np.exp([-0.098, 0.098]))) for x in optima]
        low, high = fit_transfer(dict(zip(SIZES, fits, strict=True))).interval
        covered += low <= -0.3 <= high
    assert covered == pytest.approx(950, abs=20)
