"""The estimated risk of a race against actual races on the residuals of real runs."""

import numpy as np
import pytest

from llama_c4.results.stats.race import Race, estimate_risk
from llama_c4.results.stats.seed_variance import SeedVariance
from tests.results.stats.real_losses import resample, simulation_error
from tests.tiers import release_after_first_case

SEEDS, RACES = (3, 5, 8), 400


def estimate(recipes, sd, seeds=SEEDS, carry=4):
    return estimate_risk(
        recipes, seeds, SeedVariance.from_sd(sd, 2 * (recipes - 1)), top=2, carry=carry, tie=0.005, target=0.05
    )


def loss_rate(shared, recipes, sd, seeds=SEEDS, carry=4, correlation=0.0):
    """Run races in which recipes 0 and 1 are better by the tie; return how often one of them is not promoted."""
    rng, lost = np.random.default_rng(0), 0
    for _ in range(RACES):
        losses = 3 + np.reshape(sd, (-1, 1)) * resample(shared, rng, recipes, seeds[-1], correlation)
        losses[2:] += 0.005
        remaining, race = set(range(recipes)), None
        for count in seeds:
            seen = {index: dict(enumerate(losses[index, :count].tolist())) for index in remaining}
            race = race or Race.begin(seen, top=2, tie=0.005, risk=0.05)
            remaining -= race.eliminate(seen).keys()
        lost += not {0, 1} <= set(sorted(remaining, key=losses.mean(axis=1).__getitem__)[:carry])
    return lost / RACES


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(("recipes", "sd", "correlation"), [(12, 0.006, 0), (6, 0.0136, 0.5)])
def test_the_estimate_matches_actual_races(shared, recipes, sd, correlation):
    risk = estimate(recipes, sd * (1 - correlation) ** 0.5).total
    assert risk > 0.1
    rate = loss_rate(shared, recipes, sd, correlation=correlation)
    assert rate == pytest.approx(risk, abs=simulation_error(risk, RACES))


@pytest.mark.release
def test_the_suggested_settings_restore_the_target(shared):
    risk, limit = estimate(12, 0.006), 0.05 + simulation_error(0.05, RACES)
    assert loss_rate(shared, 12, 0.006, carry=risk.carry) <= limit
    assert loss_rate(shared, 12, 0.006, seeds=(*SEEDS, risk.seeds)) <= limit


@pytest.mark.slow
def test_elimination_meets_the_target_if_the_best_recipes_are_twice_as_noisy(shared):
    assert loss_rate(shared, 6, [0.007] * 2 + [0.0035] * 4, carry=6) <= 0.05 + simulation_error(0.05, RACES)


@pytest.mark.slow
def test_the_suggestions_are_the_smallest_that_suffice():
    risk = estimate(12, 0.006)
    assert estimate(12, 0.006, carry=risk.carry).total <= 0.05 < estimate(12, 0.006, carry=risk.carry - 1).total
    enough, too_few = (estimate(12, 0.006, (*SEEDS, count)) for count in (risk.seeds, risk.seeds - 1))
    assert enough.total <= 0.05 < too_few.total and (enough.carry, enough.seeds) == (None, None)
