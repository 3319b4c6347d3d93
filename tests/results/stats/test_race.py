"""Racing recipes: worked values, and the risk bound in simulated campaigns."""

import math

import numpy as np
import pytest

from llama_c4.results.stats.race import Race, compute_h2
from llama_c4.results.stats.seed_variance import SeedVariance

SIGMA, LOOKS, CARRY = 0.00354, (3, 5, 8), 4
HARDEST = [0, 0, 0.005, 0.005, 0.005, 0.005]
PUBLISHED = [3.609748, 3.613574, 3.621143, 3.622036, 3.742181, 3.749784]


def test_worked_values():
    h2 = compute_h2(6, 2, df=10, risk=0.05)
    assert h2 == pytest.approx(14.0225, abs=1e-4) and h2 / 20 == pytest.approx(0.701124, abs=1e-6)
    losses = {name: {1: 3.0, 2: 3.0} for name in "abcdef"}
    race = Race.begin(losses, top=2, tie=0.005, risk=0.05, seed_variance=SeedVariance.from_sd(SIGMA, 10))
    assert [race.pooled_margin(seeds) for seeds in LOOKS] == pytest.approx([0.00921, 0.00453, 0.00189], abs=1e-5)
    assert race.pooled_margin(15) == 0 < race.pooled_margin(14)
    assert compute_h2(6, 2, math.inf, 0.05) == pytest.approx(compute_h2(6, 2, 1e7, 0.05), rel=1e-5)


def test_recipe_is_eliminated_once_top_others_beat_it():
    means = {"best": 3.0, "second": 3.001, "third": 3.02, "last": 3.1}
    losses = {name: {1: mean, 2: mean + 0.001, 3: mean - 0.001} for name, mean in means.items()}
    noise = SeedVariance.from_sd(0.003, 100)
    out = Race.begin(losses, top=2, tie=0.005, risk=0.05, seed_variance=noise).eliminate(losses)
    assert {name: elimination.by for name, elimination in out.items()} == {
        "third": ("best", "second"),
        "last": ("best", "second", "third"),
    }
    assert out["third"].gap == pytest.approx(0.019) and out["last"].gap == pytest.approx(0.08)
    assert 0 < out["third"].margin < 0.019
    assert list(Race.begin(losses, top=3, tie=0.005, risk=0.05, seed_variance=noise).eliminate(losses)) == ["last"]


def test_noisier_pair_needs_a_larger_margin():
    steady = {name: {1: 3.0, 2: 3.001, 3: 2.999} for name in "abc"}
    losses = steady | {"wild": {1: 3.03, 2: 3.08, 3: 2.98}}
    assert (
        Race.begin(losses, top=1, tie=0.005, risk=0.05, seed_variance=SeedVariance.from_sd(0.001)).eliminate(losses)
        == {}
    )


def simulate_campaigns(truth, *, campaigns, sigma=SIGMA, correlation=0.0):
    """Return the rate of losing a true top-2 recipe, and the mean numbers of runs and of promoted recipes."""
    random, best = np.random.default_rng(0), {str(i) for i in np.argsort(truth, kind="stable")[:2]}
    lost = runs = promoted = 0
    for _ in range(campaigns):
        errors = math.sqrt(1 - correlation) * random.standard_normal((len(truth), LOOKS[-1]))
        errors += math.sqrt(correlation) * random.standard_normal(LOOKS[-1])
        losses = np.asarray(truth)[:, None] + np.broadcast_to(sigma, len(truth))[:, None] * errors
        names, race, previous_seeds = [str(i) for i in range(len(truth))], None, 0
        for look in LOOKS:
            runs += len(names) * (look - previous_seeds)
            seen = {name: dict(enumerate(losses[int(name), :look].tolist())) for name in names}
            race = race or Race.begin(seen, top=2, tie=0.005, risk=0.05)
            out = race.eliminate(seen)
            names, previous_seeds = [name for name in names if name not in out], look
            if len(names) == 2:
                break
        carried = sorted(names, key=lambda name: losses[int(name), :look].mean())[:CARRY]
        lost, promoted = lost + (not best <= set(carried)), promoted + len(carried)
    return lost / campaigns, runs / campaigns, promoted / campaigns


@pytest.mark.slow
def test_simulated_races_keep_the_best_with_fewer_runs():
    lost, runs, promoted = simulate_campaigns(HARDEST, campaigns=300)
    assert lost < 0.03 and runs == pytest.approx(41.9, abs=1) and promoted == pytest.approx(3, abs=0.15)


def test_selecting_by_mean_loses_a_best_recipe_more_often():
    random, lost = np.random.default_rng(0), []
    for seeds in (1, 3):
        means = np.array(HARDEST) + random.normal(0, SIGMA / math.sqrt(seeds), (100_000, 6))
        lost.append(np.mean(means[:, :2].max(axis=1) > means[:, 2:].min(axis=1)))
    assert lost == pytest.approx([0.56, 0.21], abs=0.01)


@pytest.mark.release
@pytest.mark.parametrize(
    ("truth", "noise", "expected"),
    [
        (HARDEST, {}, (0.012, 41.9, 3.0)),
        (HARDEST, {"correlation": 0.9}, (0.0, 18.1, 2.0)),
        (HARDEST, {"sigma": [0.007, 0.007, 0.002, 0.003, 0.004, 0.005]}, (0.041, 46, 3.7)),
        ([0, 0, *[0.005] * 10], {}, (0.009, 83.6, 3.5)),
        (PUBLISHED, {}, (0.0, 29.6, 2.3)),
    ],
    ids=["hardest", "pairs correlate", "the best are the noisiest", "twelve recipes", "published"],
)
def test_risk_stays_below_the_target(truth, noise, expected):
    lost, runs, promoted = simulate_campaigns(truth, campaigns=2000, **noise)
    assert lost == pytest.approx(expected[0], abs=0.009) and lost < 0.05
    assert runs == pytest.approx(expected[1], rel=0.03) and promoted == pytest.approx(expected[2], abs=0.15)
