"""How an optimum moves with the size of the model: made-up valleys with a known slope."""

import math
from dataclasses import replace

import numpy as np
import pytest

from llama_c4.stats.optimum_fit import response
from llama_c4.stats.optimum_transfer import transfer
from llama_c4.stats.seed_variance import Noise

SIZES = (20_000_000, 50_000_000, 90_000_000)
GRID = [0.004 * 2 ** (step / 2) for step in range(-4, 4)]
NOISE = 0.0035


def valleys(slope, sizes=SIZES, random=None):
    found = {}
    for size in sizes:
        u = [math.log(value / 0.004) - slope * math.log(size / SIZES[0]) for value in GRID]
        luck = np.zeros((len(GRID), 3)) if random is None else random.normal(0, NOISE, (len(GRID), 3))
        cells = {
            value: dict(enumerate((3 + 0.03 * x**2 + own).tolist()))
            for value, x, own in zip(GRID, u, luck, strict=True)
        }
        found[size] = response(cells, Noise.known(NOISE)).valley
    return found


def test_without_noise_it_is_the_true_slope():
    found = transfer(valleys(-0.3))
    assert found.slope == pytest.approx(-0.3, abs=0.01)
    assert found.cost == pytest.approx(0.03 * (0.3 * math.log(4.5)) ** 2, rel=0.1) and found.most > found.cost


def test_the_intervals_hold_the_truth():
    random, held, below, studies = np.random.default_rng(4), 0, 0, 300
    for _ in range(studies):
        own = valleys(-0.2, random=random)
        found = transfer(own) if all(own.values()) else None
        held += found is None or found.interval[0] <= -0.2 <= found.interval[1]
        below += found is None or 0.03 * (0.2 * math.log(4.5)) ** 2 <= found.most
    assert min(held, below) / studies >= 0.91


def test_there_is_no_slope_without_bounded_optima():
    assert transfer(valleys(0, SIZES[:1])) is None
    found = valleys(0)
    assert transfer(found | {SIZES[1]: replace(found[SIZES[1]], interval=(None, 0.005))}) is None


def test_the_interval_allows_for_optima_that_deviate_from_the_line():
    rng, template, covered = np.random.default_rng(0), valleys(0)[SIZES[0]], 0
    for _ in range(1000):
        optima = np.exp(-0.3 * np.log(SIZES) + rng.normal(0, math.hypot(0.15, 0.05), 3))
        fits = [replace(template, optimum=x, interval=tuple(x * np.exp([-0.098, 0.098]))) for x in optima]
        low, high = transfer(dict(zip(SIZES, fits, strict=True))).interval
        covered += low <= -0.3 <= high
    assert covered == pytest.approx(950, abs=20)
