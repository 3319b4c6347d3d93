"""Estimating an optimum: worked values for published grids, and simulated curves with a known optimum."""

import math

import numpy as np
import pytest

from llama_c4.results.stats.optimum_fit import fit_optimum, fit_polynomial
from llama_c4.results.stats.seed_variance import SeedVariance, estimate_moderated_variance
from tests.results.stats.real_losses import load_curves, resample, simulation_error
from tests.tiers import release_after_first_case

SPREAD = 0.00354
NOISE = SeedVariance.from_sd(SPREAD)


def _cells(values, means, seeds=3):
    return {value: dict.fromkeys(range(seeds), mean) for value, mean in zip(values, means, strict=True)}


WSD_20 = (0.002, 0.003, 0.004, 0.006, 0.008), (3.5698, 3.5608, 3.5567, 3.5632, 3.5685)
BATCH_131072 = (
    (0.0014, 0.0028, 0.004, 0.0056, 0.008, 0.0112, 0.016),
    (3.6340, 3.5826, 3.5691, 3.5657, 3.5888, 4.3720, 4.7052),
)
WSD_80 = (0.002, 0.003, 0.004), (3.3769, 3.3748, 3.3774)
PACKED_8 = (
    (0.0010, 0.0012, 0.0016, 0.0020, 0.0024, 0.0028, 0.0032, 0.0036, 0.0040, 0.0044, 0.0048, 0.0052),
    (3.7108, 3.6894, 3.6670, 3.6602, 3.6539, 3.6469, 3.6480, 3.6387, 3.6325, 3.6322, 3.6255, 3.6240),
)


def test_the_parabola_of_a_published_grid():
    curve = fit_polynomial(*WSD_20, [SPREAD / math.sqrt(3)] * 5)
    _, b, c = curve.coefficients
    optimum = curve.best * math.exp(-b / c / 2)
    ratio = math.exp(math.sqrt(0.005 / c))
    assert (c, optimum) == (pytest.approx(0.0235751, abs=1e-7), pytest.approx(0.00404392, abs=1e-8))
    assert (optimum / ratio, optimum * ratio) == (pytest.approx(0.00255, abs=5e-6), pytest.approx(0.00641, abs=5e-6))


@pytest.mark.parametrize(
    ("grid", "interval"), [(WSD_20, (0.0032, 0.0049)), (BATCH_131072, (0.0044, 0.0056))], ids=["wsd", "131072"]
)
def test_published_grids_with_an_optimum(grid, interval):
    fit = fit_optimum(_cells(*grid), NOISE)
    assert fit.interval == pytest.approx(interval, abs=5e-5)
    assert fit.minimum.plateau[0] < fit.interval[0] < fit.minimum.optimum < fit.interval[1]
    assert (fit.values_outside, fit.values_between) == ((), ())


def test_published_grids_without_an_optimum():
    flat, falling = fit_optimum(_cells(*WSD_80), NOISE), fit_optimum(_cells(*PACKED_8), NOISE)
    assert (flat.minimum, flat.interval, flat.values_outside) == (None, (None, None), ())
    assert (falling.minimum, falling.interval) == (None, (0.0044, None))
    assert falling.values_outside == pytest.approx((0.0073, 0.0104), rel=0.01)


@pytest.mark.parametrize("grid", [(0.001, 0.002, 0.004), (0.001, 0.0014, 0.002, 0.0028, 0.004, 0.0056)])
def test_an_exact_parabola_returns_its_vertex(grid):
    means = [3 + 0.03 * math.log(value / 0.0021) ** 2 for value in grid]
    fit = fit_optimum(_cells(grid, means), SeedVariance.from_sd(1e-5))
    assert fit.minimum.optimum == pytest.approx(0.0021, rel=0.001)
    low, high = fit.minimum.plateau
    ratio = math.exp(math.sqrt(0.005 / 0.03))
    assert (low, high) == (pytest.approx(0.0021 / ratio, rel=0.001), pytest.approx(0.0021 * ratio, rel=0.001))


def test_interval_contains_the_optimum_of_a_skewed_curve():
    grid = [0.004 * 2 ** (step / 2) for step in range(-2, 3)]
    means = [3 + 0.03 * (u**2 + 0.6 * u**3) for u in (math.log(value / 0.0044) for value in grid)]
    low, high = fit_optimum(_cells(grid, means), NOISE).interval
    assert low < 0.0044 < high


def test_monotone_losses_have_no_optimum():
    grid = [0.001 * 2 ** (step / 2) for step in range(6)]
    falling = fit_optimum(_cells(grid, [3 - 0.02 * step for step in range(6)]), NOISE)
    rising = fit_optimum(_cells(grid, [3 + 0.02 * step for step in range(6)]), NOISE)
    assert (falling.minimum, rising.minimum) == (None, None)
    assert (falling.interval, rising.interval) == ((grid[-2], None), (None, grid[1]))
    assert falling.values_outside == pytest.approx((0.008, 0.0113), rel=0.01)
    assert rising.values_outside == pytest.approx((0.0005, 0.000707), rel=0.01)
    assert fit_optimum(_cells((0.001, 0.01), (3.2, 3.0)), NOISE).values_outside == pytest.approx((0.02, 0.04))


def test_diverged_run_bounds_the_interval():
    cells = _cells((0.002, 0.004, 0.008), (3.2, 3.1, 3.0))
    cells[0.008][2] = math.nan
    fit = fit_optimum(cells, NOISE)
    assert (fit.best, fit.interval, fit.diverged) == (0.004, (0.002, 0.008), {0.008: (1, 3)})
    assert fit.values_outside == ()
    assert fit.values_between == pytest.approx((0.00283, 0.00566), rel=0.001)
    assert fit_optimum({0.1: {1: math.inf}}, NOISE) is None


def test_one_value_or_equal_losses_give_no_fit():
    single = fit_optimum({0.004: {1: 3.0}}, None)
    assert (single.best, single.interval, single.minimum) == (0.004, (None, None), None)
    assert single.values_outside == (0.001, 0.002, 0.008, 0.016)
    assert fit_optimum(_cells((0.001, 0.002, 0.004), (3.1, 3.0, 3.1)), SeedVariance.from_sd(0)).minimum is None
    equal = fit_optimum(_cells((0.001, 0.002, 0.004), (3.0, 3.0, 3.0)), NOISE)
    assert (equal.interval, equal.minimum) == ((None, None), None)


def test_a_coarse_grid_has_a_bracket():
    fit = fit_optimum(_cells((0.0003, 0.001, 0.003), (3.742, 3.609, 3.630)), NOISE)
    assert (fit.interval, fit.minimum) == ((0.0003, 0.003), None)
    assert fit.values_between == pytest.approx((0.000548, 0.00173), rel=0.01)


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(("skew", "least"), [(0.0, 0.94), (0.3, 0.94), (0.6, 0.94), (1.0, 0.92)])
def test_intervals_cover_the_true_optimum(skew, least):
    random, covered, num_fitted = np.random.default_rng(2), 0, 0
    for _ in range(600):
        truth = 0.004 * math.exp(random.uniform(-0.17, 0.17))
        grid = [0.004 * 2 ** (step / 2) for step in range(-2, 3)]
        u = np.log(np.array(grid) / truth)
        losses = 3 + 0.03 * (u**2 + skew * u**3) + random.normal(0, SPREAD, (3, 5))
        cells = {
            value: dict(enumerate(seed_losses.tolist())) for value, seed_losses in zip(grid, losses.T, strict=True)
        }
        fit = fit_optimum(cells, NOISE)
        low, high = fit.interval
        covered += (low or 0) <= truth <= (high or math.inf)
        num_fitted += fit.minimum is not None
    assert covered / 600 >= least
    assert num_fitted / 600 > 0.7


def coverage(shared, repeats, sd, stride=1, correlation=0.0, is_uneven=False):
    """Return whether each CI covers the optimum of its curve, separately for fitted CIs and for brackets.

    With `is_uneven`, rates have 2 to 5 seeds, and rates above the optimum have twice the sd.
    """
    rng, fits, brackets = np.random.default_rng(0), [], []
    for rates, means, optimum in load_curves(shared) * repeats:
        errors = sd * resample(shared, rng, len(rates), 5, correlation)
        errors[rates > optimum] *= 2 if is_uneven else 1
        cells = {
            rates[index]: dict(enumerate(means[index] + errors[index, : rng.integers(2, 6) if is_uneven else 3]))
            for index in range(0, len(rates), stride)
        }
        result = fit_optimum(cells, estimate_moderated_variance(cells))
        low, high = result.interval
        (fits if result.minimum else brackets).append((low or 0) <= optimum <= (high or math.inf))
    return fits, brackets


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(
    ("sd", "design"),
    [
        (0.0035, {}),
        (0.0011, {}),
        (0.0011, {"stride": 2}),
        (0.0035, {"correlation": 0.9}),
        (0.0011, {"is_uneven": True}),
    ],
)
def test_intervals_cover_the_optima_of_real_curves(shared, sd, design):
    fits, brackets = coverage(shared, 1, sd, **design)
    assert len(fits) > 120
    assert min(np.mean(fits), np.mean(fits + brackets)) >= 0.95 - simulation_error(0.05, len(fits))
