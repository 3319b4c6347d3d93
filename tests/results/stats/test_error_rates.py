"""Error rates and power on resampled residuals of real runs. `pytest -s` prints the documented figures."""

import csv
import math

import numpy as np
import pytest

from llama_c4.results.stats.multiple_comparisons import contrast_with_best
from llama_c4.results.stats.seed_variance import estimate_moderated_variance
from llama_c4.results.stats.t_tests import compare_means
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

SD = 0.0035
PAIR_REPEATS, SWEEP_REPEATS = 2000, 1000


@pytest.fixture(scope="module")
def residuals(shared):
    """Standardize 402 runs of 25 recipes from modded-nanogpt's optimization track."""
    recipes = {}
    with (shared / "data/losses/nanogpt_track3.csv").open() as file:
        for row in csv.DictReader(file):
            recipes.setdefault(row["recipe"], []).append(float(row["loss"]))
    return np.concatenate([(losses - np.mean(losses)) / np.std(losses) for losses in recipes.values()])


def simulate(residuals, repeats, seeds, *, ratio=1, gap=0, correlation=0, clusters=1):
    """Yield the losses of recipe sets whose last recipe has `ratio` times the sd and is worse by `gap` sd.

    Runs with the same seed are correlated if their recipes are in the same cluster.
    """
    random, width = np.random.default_rng(0), max(map(max, seeds)) + 1
    seed_effects = random.choice(residuals, (repeats, clusters, width))[:, np.arange(len(seeds)) % clusters]
    errors = correlation**0.5 * seed_effects + (1 - correlation) ** 0.5 * random.choice(residuals, seed_effects.shape)
    errors[:, -1] = ratio * errors[:, -1] + gap
    for losses in (3 + SD * errors).tolist():
        yield {str(i): {seed: losses[i][seed] for seed in recipe_seeds} for i, recipe_seeds in enumerate(seeds)}


def rejection_rate(residuals, seeds, **truth):
    recipe_sets = simulate(residuals, PAIR_REPEATS, seeds, **truth)
    return np.mean([compare_means(*losses.values()).p < 0.05 for losses in recipe_sets])


def with_simulation_error(rate, repeats):
    return rate + 2.5 * math.sqrt(rate * (1 - rate) / repeats)


# Seeds, the false-positive limit if the second recipe has twice the sd, and the least power at a gap of 2 sd.
PAIRS = {
    "3 v 3, same seeds": ((range(3), range(3)), 0.05, 0.25),
    "5 v 5, one shared": ((range(5), range(4, 9)), 0.05, 0.7),
    "30 v 20, two shared": ((range(30), range(28, 48)), 0.05, 0.99),
    "16 v 5, five shared": ((range(16), range(5)), 0.05, 0.85),
    "3 v 16, three shared": ((range(3), range(16)), 0.05, 0.65),
    "16 v 3, three shared": ((range(16), range(3)), 0.10, 0.65),
    "16 v 3, none shared": ((range(16), range(16, 19)), 0.10, 0.65),
    "16 v 2, two shared": ((range(16), range(2)), 0.12, 0.45),
    "16 v 1": ((range(16), range(1)), 0.3, 0.4),
}


@pytest.mark.parametrize("design", PAIRS)
def test_two_recipes(residuals, design):
    seeds, noisy_limit, least_power = PAIRS[design]
    truths = ({}, {"correlation": 0.9}, {"ratio": 2}, {"gap": 2})
    equal, correlated, noisy, power = (rejection_rate(residuals, seeds, **truth) for truth in truths)
    print(f"\n| {design} | {equal:.1%} | {correlated:.1%} | {noisy:.1%} | {power:.0%} |")
    assert max(equal, correlated) <= with_simulation_error(0.05, PAIR_REPEATS)
    assert noisy <= with_simulation_error(noisy_limit, PAIR_REPEATS)
    assert power >= least_power


UNBALANCED = [range(n) for n in (16, 8, 5, 3, 3, 3)]
SWEEPS = {
    "6 × 3 seeds": ([range(3)] * 6, {}),
    "6 × 3, correlated": ([range(3)] * 6, {"correlation": 0.9}),
    "6 × 3, one with 3 times the sd": ([range(3)] * 6, {"ratio": 3}),
    "9 × 3, one with 7 times the sd": ([range(3)] * 9, {"ratio": 7}),
    "3 × 3, one with 7 times the sd": ([range(3)] * 3, {"ratio": 7}),
    "2 rates × 3 nearly inert weight decays": ([range(3)] * 6, {"correlation": 0.99, "clusters": 2}),
    "16, 8, 5, 3, 3, 3 seeds, the last with twice the sd": (UNBALANCED, {"ratio": 2}),
    "the same, correlated": (UNBALANCED, {"ratio": 2, "correlation": 0.9}),
}
STATED_LIMITS = {"3 × 3, one with 7 times the sd": 0.07, "2 rates × 3 nearly inert weight decays": 0.07}


@release_after_first_case
@pytest.mark.parametrize("design", SWEEPS)
def test_family_wise_error(residuals, design):
    seeds, truth = SWEEPS[design]
    recipe_sets = simulate(residuals, SWEEP_REPEATS, seeds, **truth)
    tables = (contrast_with_best(losses, estimate_moderated_variance(losses)) for losses in recipe_sets)
    rate = np.mean([any(contrast.p < 0.05 for contrast in table.values()) for table in tables])
    print(f"\n| {design} | {rate:.1%} |")
    assert rate <= with_simulation_error(STATED_LIMITS.get(design, 0.05), SWEEP_REPEATS)
