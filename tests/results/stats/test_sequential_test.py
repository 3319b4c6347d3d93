"""The tests of `trial` against SciPy, and their error rates and power on the residuals of real runs."""

import re
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from llama_c4.results.stats.sequential_test import SequentialRule, dunnett_risk
from tests.results.stats.real_losses import resample, simulation_error
from tests.tiers import release_after_first_case

SD = 0.0035
BASELINE, OTHER = np.random.default_rng(0).normal(3, SD, (2, 10))


def by_seed(losses, first=0):
    return {str(seed): loss for seed, loss in enumerate(losses.tolist(), first)}


def plan(baseline, confirm=0, runs=4):
    noise, df = float(baseline.std(ddof=1)), len(baseline) - 1
    return SequentialRule.plan(
        by_seed(baseline), noise, df, max_runs=runs, confirm_seeds=confirm, changes=100, risk=0.05
    )


def run_loop(rule, losses):
    for runs in range(1, len(losses) + 1):
        if (decision := rule.decide(by_seed(losses[:runs]))).verdict != "again":
            return decision
    raise AssertionError("no verdict")


def assert_matches(test, reference):
    assert (test.t, test.df, 2 * test.p) == pytest.approx((reference.statistic, reference.df, reference.pvalue))
    assert test.interval == pytest.approx(tuple(reference.confidence_interval()))


def test_paired_tests_match_scipy():
    change = BASELINE - 0.002 + (OTHER - 3) / 10
    decision = plan(BASELINE, confirm=6).decide(by_seed(change))
    assert decision.verdict == "keep"
    assert_matches(decision.test, stats.ttest_rel(BASELINE, change))
    assert_matches(decision.confirmation, stats.ttest_rel(BASELINE[4:], change[4:]))


def test_welch_tests_match_scipy():
    change = 2 * OTHER - 3.02
    decision = plan(BASELINE[:7], confirm=6).decide(by_seed(change, first=100))
    assert_matches(decision.test, stats.ttest_ind(BASELINE[:7], change, equal_var=False))
    assert_matches(decision.confirmation, stats.ttest_ind(BASELINE[:7], change[4:], equal_var=False))


def test_dunnett_risk_matches_scipy():
    reference = stats.dunnett(*OTHER[:8].reshape(2, 4), control=BASELINE, alternative="less")
    risks = [dunnett_risk(stats.t.cdf(t, 15), 2, 4 / 14, 15) for t in reference.statistic]
    assert risks == pytest.approx(reference.pvalue, abs=2e-3)  # SciPy integrates by quasi-Monte Carlo


@pytest.mark.parametrize("confirm", [0, 6])
@pytest.mark.parametrize("baseline_runs", [2, 10])
def test_100_changes_spend_the_whole_error_rate(confirm, baseline_runs):
    rule = plan(BASELINE[:baseline_runs], confirm)
    assert (rule.risk_spent(0), rule.risk_spent(100)) == pytest.approx((0, 0.05))


def test_a_gain_that_the_new_seeds_do_not_confirm_is_dropped():
    change = np.array([2.97] * 12 + [2.999, 3.0, 3.001])
    decision = plan(BASELINE, confirm=3, runs=12).decide(by_seed(change))
    assert (decision.test.passed, decision.confirmation.passed, decision.verdict) == (True, False, "drop")


def test_a_consistent_but_negligible_gain_is_dropped():
    assert plan(BASELINE).decide(by_seed(BASELINE - 1e-5)).verdict == "drop"


def false_positive_rate(shared, histories, confirm, baseline_runs, correlation, sd_ratio):
    """Test 100 ineffective changes per history on all their runs; interim analyses could only drop more."""
    rng, failures = np.random.default_rng(1), 0
    for _ in range(histories):
        errors = SD * resample(shared, rng, 101, 16, correlation)
        rule = plan(3 + errors[0, :baseline_runs], confirm)
        changes = 3 + sd_ratio * errors[1:, : rule.total_runs]
        failures += any(rule.decide(by_seed(change)).verdict == "keep" for change in changes)
    return failures / histories


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(
    ("confirm", "baseline_runs", "correlation", "sd_ratio"),
    [(0, 16, 0, 1), (0, 8, 0.9, 1), (6, 16, 0, 2), (6, 4, 0, 1), (6, 10, 0.9, 2)],
)
def test_the_family_wise_error_rate_holds(shared, confirm, baseline_runs, correlation, sd_ratio):
    rate = false_positive_rate(shared, 300, confirm, baseline_runs, correlation, sd_ratio)
    assert rate <= 0.05 + simulation_error(0.05, 300)


def test_noisier_changes_need_confirmation(shared):
    assert false_positive_rate(shared, 100, 0, 16, 0, 2) == pytest.approx(0.6, abs=simulation_error(0.6, 100))


def power(shared, repeats, baseline_runs, correlation, confirm, gain):
    rng, kept = np.random.default_rng(2), 0
    for _ in range(repeats):
        baseline, change = 3 + SD * resample(shared, rng, 2, 16, correlation)
        kept += run_loop(plan(baseline[:baseline_runs], confirm), change[: 4 + confirm] - gain).verdict == "keep"
    return kept / repeats


@pytest.mark.slow
def test_the_documented_power(shared):
    text = (Path(__file__).parents[3] / "docs/appendix/methods.md").read_text()
    rows = re.findall(r"^\| (\d+) \| ([\d.]+) \| ([06]) \| (\d+)% \| (\d+)% \| (\d+)% \|$", text, re.MULTILINE)
    assert len(rows) == 6
    for runs, correlation, confirm, *percents in rows:
        powers = [
            power(shared, 400, int(runs), float(correlation), int(confirm), gain) for gain in (0.005, 0.0075, 0.01)
        ]
        assert powers == pytest.approx([int(percent) / 100 for percent in percents], abs=simulation_error(0.5, 400))
