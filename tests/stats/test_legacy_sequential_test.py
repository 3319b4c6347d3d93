"""Streams of changes: error rates and power of the rule, integrated and in made-up streams."""

import math

import numpy as np
import pytest

from llama_c4.stats.legacy_sequential_test import Rule, chance_to_keep, factor_for, false_keep
from llama_c4.stats.seed_variance import Noise

NOISE = 0.0035
GAINS = (0.005, 0.0075, 0.010, 0.0125)
PUBLISHED = [
    # baseline's runs, freedom, a, streams with a false keep, runs a change without effect, true gains kept, all in %
    (16, math.inf, 2.00, 1.5, 1.30, (14, 57, 92, 99)),
    (16, 40, 2.00, 3.3, 1.31, (16, 58, 91, 99)),
    (16, 15, 2.15, 3.9, 1.33, (14, 50, 85, 98)),
    (8, 60, 2.05, 3.8, 1.33, (16, 54, 88, 99)),
    (8, 7, 2.80, 3.6, 1.37, (9, 28, 57, 82)),
]


@pytest.mark.parametrize(("runs", "freedom", "factor", "streams", "_", "kept"), PUBLISHED)
def test_the_integral_gives_what_others_have_simulated(runs, freedom, factor, streams, _, kept):
    assert 100 * false_keep(factor, runs, freedom) == pytest.approx(streams, abs=0.4)
    found = [100 * chance_to_keep(factor, runs, freedom, gain / NOISE) for gain in GAINS]
    assert found == pytest.approx(kept, abs=2)


def judged(rule, random, streams, changes, gain=0.0):
    """Shares of streams with a keep and of changes that are kept, and runs a change: the baseline's luck and the
    estimate of the noise are drawn once a stream."""
    kept, runs = np.zeros(streams, int), 0
    for stream in range(streams):
        scale = 1 if math.isinf(rule.freedom) else math.sqrt(random.chisquare(rule.freedom) / rule.freedom)
        own = Rule(random.normal(3, NOISE / math.sqrt(rule.runs)), rule.runs, NOISE * scale, rule.freedom, rule.factor)
        for losses in random.normal(3 - gain, NOISE, (changes, 4)).tolist():
            found = own.judge(losses)
            kept[stream] += found.verdict == "keep"
            runs += found.runs
    return (kept > 0).mean(), kept.sum() / streams / changes, runs / streams / changes


def check_table(row, random, streams, alone):
    runs, freedom, factor, false, runs_each, kept = row
    rule = Rule(3, runs, NOISE, freedom, factor)
    with_keep, _, used = judged(rule, random, streams, 100)
    assert 100 * with_keep == pytest.approx(false, abs=0.4 + 300 * math.sqrt(0.04 / streams))
    assert used == pytest.approx(runs_each, abs=0.02)
    found = [100 * judged(rule, random, alone, 1, gain)[1] for gain in GAINS]
    assert found == pytest.approx(kept, abs=2 + 150 / math.sqrt(alone))


def test_a_simulated_row_of_the_table():
    check_table(PUBLISHED[-1], np.random.default_rng(1), streams=500, alone=2000)


@pytest.mark.slow
@pytest.mark.parametrize("row", PUBLISHED)
def test_the_simulated_table(row):
    check_table(row, np.random.default_rng(2), streams=10_000, alone=40_000)


@pytest.mark.parametrize(("runs", "freedom"), [(16, math.inf), (16, 15), (8, 60), (8, 7), (4, 3)])
def test_the_factor_keeps_the_promise_and_wastes_nothing(runs, freedom):
    factor = factor_for(runs, freedom)
    assert false_keep(factor, runs, freedom) == pytest.approx(0.05, abs=1e-6)


def changing_streams(random, streams, runs, freedom, every):
    """Share of streams with a false keep where every few changes a true gain is kept, whose four runs are the next
    baseline. Without a freedom the noise is pooled over all baselines so far."""
    own = random.standard_normal((streams, runs))
    mean, squares, known = own.mean(1), own.var(1) * runs, freedom
    noise = np.sqrt(random.chisquare(known, streams) / known) if known else np.sqrt(squares / (runs - 1))
    freedom, false, before = known or runs - 1, np.zeros(streams, bool), []
    while (judged := sum(changes for _, changes in before)) < 100:
        risk = 0.05 - sum(rule.spent(changes) for rule, changes in before)
        rule = Rule.plan(0, runs, Noise.known(1, freedom), most_runs=4, changes=100 - judged, risk=risk)
        changes = min(every, 100 - judged)
        x = random.standard_normal((streams, changes - 1, 4))
        gains = [mean[:, None] - x[..., :n].mean(-1) for n in (1, 2, 4)]
        needed = [factor * noise[:, None] for factor in (0.86, 1.14, rule.factor)]
        false |= np.all([gain > least for gain, least in zip(gains, needed, strict=True)], axis=0).any(1)
        before.append((rule, changes))
        own, runs = random.standard_normal((streams, 4)), 4
        mean = own.mean(1)
        if not known:
            squares, freedom = squares + own.var(1) * 4, freedom + 3
            noise = np.sqrt(squares / freedom)
    return false.mean()


@pytest.mark.parametrize(("runs", "freedom", "every"), [(16, 60, 20), (8, None, 10)])
def test_the_promise_holds_while_the_baseline_changes(runs, freedom, every):
    assert changing_streams(np.random.default_rng(3), 4000, runs, freedom, every) <= 0.05 + 2 * math.sqrt(0.05 / 4000)


def test_a_change_is_judged_after_one_two_and_four_runs():
    rule = Rule(3.0, 16, 0.01, 40, 2.0)
    drop, first = rule.judge([2.9915]), rule.judge([2.99])
    assert (drop.verdict, drop.runs, drop.gain, drop.needed) == ("drop", 1, pytest.approx(0.0085), 0.0086)
    assert (first.verdict, first.runs, first.missing) == ("again", 1, 1)
    assert rule.judge([2.99, 2.99]).verdict == "drop"
    assert rule.judge([2.98, 2.98]).missing == 2 and rule.judge([2.98, 2.98, 2.98]).missing == 1
    assert rule.judge([2.98, 2.98, 2.98, 2.97]).verdict == "keep"
    assert rule.judge([2.98, 2.98, 2.99, 2.98]).verdict == "drop"
    assert rule.judge([]) == rule.judge([]) and rule.judge([]).missing == 1


def test_more_runs_a_change_find_smaller_gains():
    noise = Noise.known(NOISE, 60)
    usual, more = (Rule.plan(3, 16, noise, most_runs=runs, changes=100, risk=0.05) for runs in (4, 12))
    assert usual.mostly_missed == pytest.approx(0.0067, abs=2e-4)
    assert more.mostly_missed < 0.005 and more.judge([2.9] * 3).missing == 3
