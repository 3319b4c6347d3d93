"""Error rates and power of the legacy sequential test, by numerical integration and by simulation."""

import math

import numpy as np
import pytest

from llama_c4.results.stats.legacy_sequential_test import LegacyRule, family_wise_error_rate

NOISE = 0.0035
GAINS = (0.005, 0.0075, 0.010, 0.0125)
PUBLISHED = [
    # baseline runs, df, threshold a, family-wise error (%), mean runs per ineffective change, power per gain (%)
    (16, math.inf, 2.00, 1.5, 1.30, (14, 57, 92, 99)),
    (16, 40, 2.00, 3.3, 1.31, (16, 58, 91, 99)),
    (16, 15, 2.15, 3.9, 1.33, (14, 50, 85, 98)),
    (8, 60, 2.05, 3.8, 1.33, (16, 54, 88, 99)),
    (8, 7, 2.80, 3.6, 1.37, (9, 28, 57, 82)),
]


@pytest.mark.parametrize(("runs", "freedom", "factor", "streams"), [row[:4] for row in PUBLISHED])
def test_integral_matches_independent_simulations(runs, freedom, factor, streams):
    assert 100 * family_wise_error_rate(factor, runs, freedom) == pytest.approx(streams, abs=0.4)


def simulate_histories(rule, random, histories, changes, gain=0.0):
    """Return the fraction of histories with a kept change, the fraction of kept changes, and the runs per change.

    The baseline's mean and the sd estimate are sampled once per history.
    """
    kept, runs = np.zeros(histories, int), 0
    for history in range(histories):
        scale = 1 if math.isinf(rule.df) else math.sqrt(random.chisquare(rule.df) / rule.df)
        sampled_rule = LegacyRule(
            random.normal(3, NOISE / math.sqrt(rule.baseline_runs)),
            rule.baseline_runs,
            NOISE * scale,
            rule.df,
            rule.final_threshold,
        )
        for losses in random.normal(3 - gain, NOISE, (changes, 4)).tolist():
            judgement = sampled_rule.judge(losses)
            kept[history] += judgement.verdict == "keep"
            runs += judgement.runs
    return (kept > 0).mean(), kept.sum() / histories / changes, runs / histories / changes


def check_table(row, random, streams, alone):
    runs, freedom, factor, error_rate, runs_each, kept = row
    rule = LegacyRule(3, runs, NOISE, freedom, factor)
    with_keep, _, used = simulate_histories(rule, random, streams, 100)
    assert 100 * with_keep == pytest.approx(error_rate, abs=0.4 + 300 * math.sqrt(0.04 / streams))
    assert used == pytest.approx(runs_each, abs=0.02)
    powers = [100 * simulate_histories(rule, random, alone, 1, gain)[1] for gain in GAINS]
    assert powers == pytest.approx(kept, abs=2 + 150 / math.sqrt(alone))


@pytest.mark.slow
def test_a_simulated_row_of_the_table():
    check_table(PUBLISHED[-1], np.random.default_rng(1), streams=500, alone=2000)


@pytest.mark.release
@pytest.mark.parametrize("row", PUBLISHED)
def test_the_simulated_table(row):
    check_table(row, np.random.default_rng(2), streams=10_000, alone=40_000)


def test_a_change_is_judged_after_one_two_and_four_runs():
    rule = LegacyRule(3.0, 16, 0.01, 40, 2.0)
    drop, first = rule.judge([2.9915]), rule.judge([2.99])
    assert (drop.verdict, drop.runs, drop.gain, drop.critical_gain) == ("drop", 1, pytest.approx(0.0085), 0.0086)
    assert (first.verdict, first.runs, first.missing_runs) == ("again", 1, 1)
    assert rule.judge([2.99, 2.99]).verdict == "drop"
    assert rule.judge([2.98, 2.98]).missing_runs == 2 and rule.judge([2.98, 2.98, 2.98]).missing_runs == 1
    assert rule.judge([2.98, 2.98, 2.98, 2.97]).verdict == "keep"
    assert rule.judge([2.98, 2.98, 2.99, 2.98]).verdict == "drop"
    assert rule.judge([]) == rule.judge([]) and rule.judge([]).missing_runs == 1
