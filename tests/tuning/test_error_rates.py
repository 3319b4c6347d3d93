"""Error rates, costs and bounds of simulated studies. scripts/simulate_studies.py measures the documented figures."""

import math
from collections import Counter
from functools import partial
from statistics import NormalDist

import pytest

from llama_c4.tuning.planner import list_remaining, plan_study
from scripts import simulate_studies as simulation
from scripts.simulate_studies import LOW_SEED_SD, SEED_SD, SIZES, Curve, average, compute_cost, measure_study
from tests.tiers import release_after_first_case

NORMAL_RESIDUALS = [NormalDist().inv_cdf((index + 0.5) / 200) for index in range(200)]


def bowl(*offsets):
    return 0.01 * math.hypot(*offsets) ** 2


def cliff(offset):
    """As in tiny-llm's default recipe at 20M, half the best rate loses 0.026, and √2 times that rate 0.34."""
    curvature = 1.36 if offset > 0 else 0.026
    return curvature * offset**2


def draw_synthetic(compute_excess, count, *, num_sizes=3, num_axes=1):
    """Draw studies whose optima double with each size, which the search does not expect."""
    sizes = list(SIZES.values())[:num_sizes]
    ladder = [Curve(size, [index] * num_axes, compute_excess) for index, size in enumerate(sizes)]
    return simulation.draw_trainers([ladder], NORMAL_RESIDUALS, SEED_SD, count)


def compute_margin(rate, count):
    """Return two standard errors of a rate that is estimated from `count` studies."""
    return 2 * math.sqrt(rate * (1 - rate) / count)


@pytest.mark.slow
def test_tuning_error_keeps_equal_arms_at_a_cliff_from_being_called_different():
    figures = average(measure_study, draw_synthetic(cliff, 300, num_sizes=1))
    assert figures["coverage"] >= 0.93 - compute_margin(0.93, 300)
    assert figures["without tau"] < 0.85


@pytest.mark.slow
def test_real_gain_is_found():
    num_found = 0
    for trainer in draw_synthetic(bowl, 40, num_sizes=1):
        tuning = trainer.define()
        (row,) = simulation.compare_ideas(trainer, tuning, trainer.finish(tuning), gain=0.02)
        num_found += row.contrast.interval[1] < 0
    assert num_found >= 38


def plan_rounds(trainer, tuning):
    """Train only the requested runs, and return the plans before and after every round."""
    plans = [plan_study(tuning, trainer.outcomes)]
    while plans[-1].next_runs:
        trainer.train(plans[-1].next_runs)
        plans.append(plan_study(tuning, trainer.outcomes))
    return plans


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compute_excess", "num_axes", "options"),
    [
        (cliff, 1, {"budget": 21.3}),  # the first rounds and the confirmation cost 21.28
        (cliff, 1, {"budget": 24}),
        (bowl, 2, {"budget": 30}),
        (bowl, 2, {"budget": 30, "interactions": True}),
        (bowl, 1, {"budget": 33, "max_ties": 2}),
    ],
)
def test_budget_is_never_exceeded(compute_excess, num_axes, options):
    num_cut_short = 0
    for trainer in draw_synthetic(compute_excess, 8, num_axes=num_axes):
        tuning = trainer.define(**options)
        plan = plan_rounds(trainer, tuning)[-1]
        assert set(plan.runs) == set(trainer.outcomes)
        assert compute_cost(tuning, plan) <= options["budget"]
        num_cut_short += any(search.result.is_over_budget for search in plan.searches.values())
    assert num_cut_short > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compute_excess", "num_axes", "options"),
    [
        (cliff, 1, {}),
        (cliff, 1, {"rounds": 2}),
        (cliff, 1, {"predict": True}),
        (bowl, 2, {}),
        (bowl, 2, {"interactions": True}),
        (bowl, 1, {"has_grid_rule": True, "max_ties": 2}),
    ],
)
def test_no_round_exceeds_the_bounds_of_any_earlier_plan(compute_excess, num_axes, options):
    for trainer in draw_synthetic(compute_excess, 5, num_axes=num_axes):
        tuning = trainer.define(**options)
        plans = plan_rounds(trainer, tuning)
        rounds = []
        for plan in plans:
            rounds.append(Counter((key.stage, key.arm, key.role) for key in plan.next_runs))
        for index, plan in enumerate(plans):
            remaining = {(work.stage, work.arm, work.role): work for work in list_remaining(tuning, plan)}
            assert set(remaining) == set().union(*rounds[index:])
            for group, work in remaining.items():
                sizes = [counts[group] for counts in rounds[index:] if group in counts]
                assert sum(sizes) >= work.least
                assert len(sizes) <= len(work.round_sizes)
                assert all(size <= bound for size, bound in zip(sizes, work.round_sizes, strict=False))


def test_search_of_the_rate_alone_ignores_interactions():
    for trainer in draw_synthetic(bowl, 5):
        assert trainer.finish(trainer.define(interactions=True)) == trainer.finish(trainer.define())


@pytest.mark.slow
def test_training_all_rates_in_advance_does_not_change_the_plan():
    for trainer in draw_synthetic(cliff, 5):
        tuning = trainer.define()
        expected = trainer.finish(tuning)
        outcomes = {}
        while (plan := plan_study(tuning, outcomes)).next_runs:
            outcomes |= {key: trainer.outcomes[key] for key in plan.next_runs}
        assert plan == expected


@pytest.fixture(scope="module")
def draw_published(shared):
    """A function that draws the first studies of one of the script's rows."""
    folder = shared / "data" / "losses"
    ladders = simulation.read_ladders(folder)
    residuals = simulation.read_residuals(folder)
    return lambda curves, sd, count: simulation.draw_trainers(ladders[curves], residuals, sd, count)


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(
    ("curves", "sd", "count"),
    [("MoE", LOW_SEED_SD, 100), ("cliff", SEED_SD, 150), ("cliff", LOW_SEED_SD, 150), ("rate and batch", SEED_SD, 40)],
)
def test_coverage_on_published_curves(draw_published, curves, sd, count):
    figures = average(measure_study, draw_published(curves, sd, count))
    assert figures["coverage"] >= 0.93 - compute_margin(0.93, count)


@pytest.mark.slow
def test_coverage_power_and_cost_on_dense_curves(draw_published):
    trainers = draw_published("dense", SEED_SD, 200)
    figures = average(measure_study, trainers)
    assert figures["coverage"] >= 0.93 - compute_margin(0.93, 200)
    assert figures["power at 0.01"] >= 0.68 - compute_margin(0.68, 200)
    assert figures["cost"] <= 23
    assert average(simulation.measure_further_idea, trainers[:30])["cost"] <= 10.5
    assert average(simulation.measure_speedup, trainers[:100])["coverage"] >= 0.93 - compute_margin(0.93, 100)


@pytest.mark.release
def test_deeper_study_on_crossed_grids(shared):
    grids = simulation.read_crossed_grids(shared / "data" / "losses")
    figures = average(partial(simulation.measure_deeper_study, grids, interactions=True), range(80))
    assert figures["coverage"] >= 0.95 - compute_margin(0.95, 80)
    assert figures["power at 0.02"] >= 0.44 - compute_margin(0.44, 80)


@pytest.mark.slow
def test_adding_seeds_until_significance_gives_few_false_positives(draw_published):
    figures = average(simulation.measure_extension, draw_published("dense", SEED_SD, 100))
    assert figures["false positives"] <= 0.07 + compute_margin(0.07, 100)
