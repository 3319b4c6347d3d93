"""The comparison of a study's arms, from fixed losses."""

import pytest

from llama_c4.results.ladder_search import Axis
from llama_c4.results.stats.multiple_comparisons import Contrast
from llama_c4.results.stats.t_tests import compare_means
from llama_c4.tuning.changes.growth import Growth
from llama_c4.tuning.planner import Outcome, Stage, Tuning, plan_study
from llama_c4.tuning.request import parse_request
from llama_c4.tuning.results import compare_arms, decide_verdict

TUNING_LOSSES = {
    "base": {0.0028: 3.5844, 0.00396: 3.5628, 0.0056: 3.5587, 0.00792: 3.899, 0.0112: 4.3},
    "idea": {0.002: 3.574, 0.004: 3.55, 0.008: 3.554},
}
BASELINE_LOSSES = {1: 3.54, 2: 3.56, 3: 3.58, 4: 3.55}
DIFFERENCES = {1: -0.0085, 2: -0.0153, 3: -0.0102, 4: -0.0120}


def train(key):
    rate = dict(key.values)["optim.lr"]
    if key.role == "tuning":
        return Outcome("finished", TUNING_LOSSES[key.arm][rate])
    if key.role == "long":
        return Outcome("finished", 3.43)
    difference = DIFFERENCES[key.seed] if key.arm == "idea" else 0.0
    near_tie_gain = 0.001 * key.seed if rate == 0.00396 else 0.0
    return Outcome("finished", BASELINE_LOSSES[key.seed] + difference - near_tie_gain)


def compare(train, **options):
    definition = Growth(None, parse_request([], named_arms=["base=", "idea="], options=options), []).definition
    axes = {"base": [Axis("optim.lr", 0.0056)], "idea": [Axis("optim.lr", 0.004)]}
    tuning = Tuning(definition, {"size-1": Stage(1000, 20_000, axes)})
    outcomes = {}
    while (plan := plan_study(tuning, outcomes)).next_runs:
        outcomes |= {key: train(key) for key in plan.next_runs}
    return compare_arms(tuning, plan, outcomes, "size-1")[1]


def test_interval_of_the_arm_minus_the_baseline_includes_both_tuning_errors():
    """By hand: h = 0.004628 from the seeds, and the brackets' tuning errors are 0.004164 and 0.00112.

    Only the baseline is at a cliff, so half of its sd across seeds, 0.008539, raises its error to 0.009500.
    """
    baseline, idea = compare(train)
    assert baseline.settings == {"optim.lr": 0.0056}
    assert idea.settings == {"optim.lr": 0.00566}
    assert idea.contrast.interval == pytest.approx((-0.03081, +0.00781), abs=5e-6)
    share = 0.0115 / (3.5575 - 3.43)  # of the gain from twice the tokens
    assert idea.speedup.ratio == pytest.approx((1 - share + share * 2**-0.4) ** -2.5)


def test_near_tie_that_wins_on_the_new_seeds_becomes_the_reference():
    baseline, idea = compare(train, max_ties=2)
    assert baseline.settings == {"optim.lr": 0.00396}
    assert idea.contrast.difference.mean == pytest.approx(-0.009)
    assert idea.remarks == ["speedup: the baseline's longer runs use optim.lr=0.0056, not the near-tie"]


@pytest.mark.parametrize("state", ["failed", "diverged"])
def test_seed_without_a_loss_leaves_its_arm_without_a_result(state):
    def train_unreliably(key):
        return Outcome(state, reason=state) if (key.arm, key.seed) == ("idea", 2) else train(key)

    _, idea = compare(train_unreliably, skip_failed=True)
    assert idea.loss is None
    assert idea.remarks == [f"seed 2 {state}"]


def test_longer_run_without_a_loss_gives_no_speedup():
    _, idea = compare(lambda key: Outcome("diverged") if key.role == "long" else train(key))
    assert idea.speedup.ratio is None
    assert "no final loss" in idea.list_remarks()[0]


@pytest.mark.parametrize(
    ("gap", "verdicts"),
    [
        (-0.1, ["better", "better", None, None]),
        (0.1, ["worse", None, "worse", None]),
        (0.0, ["equivalent", None, None, None]),
        (0.001, ["worse", None, "worse", None]),
    ],
)
def test_only_a_win_counts_for_an_arm_without_a_bracket(gap, verdicts):
    """The verdicts are for a bracket in both arms, only in the reference, only in the arm, and in neither."""
    losses = {seed: loss + gap + 1e-5 * (-1) ** seed for seed, loss in BASELINE_LOSSES.items()}
    contrast = Contrast(compare_means(BASELINE_LOSSES, losses), num_recipes=2)
    brackets = [(True, True), (False, True), (True, False), (False, False)]
    for (own, reference), verdict in zip(brackets, verdicts, strict=True):
        decided = decide_verdict(contrast, is_bracketed=own, is_reference_bracketed=reference)
        assert decided == (verdict or "not bracketed")
