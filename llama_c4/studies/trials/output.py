"""Human-readable output of `llama-c4 trial`: test results and the assumptions of the false-positive rate.

A trial tests a change (a variant of a configuration) against a baseline. The gain is the baseline's loss minus the
change's loss.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from llama_c4.config.formatting import format_count
from llama_c4.studies.stats.legacy_sequential_test import FAMILY_WISE_ALPHA, MAX_CHANGES, LegacyRule
from llama_c4.studies.stats.sequential_test import Decision, GainTest, SequentialRule
from llama_c4.studies.table_formats import Cell, Number, Table
from llama_c4.studies.trials.history import BaselineRecord

RECOMMENDED_BASELINE_RUNS = 16
"""Beyond this number, more baseline runs add little power."""
RECOMMENDED_CONFIRM_SEEDS = 6


def format_gain(name: str, test: GainTest) -> str:
    """Format the estimated gain of a change and the gain that the test required."""
    gain = f"{'gains' if test.gain > 0 else 'loses'} {abs(test.gain):.4f} nats per token"
    return f"{name} {gain} over {format_count(test.runs, 'run')} (required gain: {test.critical_gain:.4f})"


def format_verdict(name: str, decision: Decision, baseline: BaselineRecord) -> str:
    """Format a final verdict and its tests. Add the error rate for a kept change, or the power for a dropped change."""
    test, confirmation, rule = decision.test, decision.confirmation, baseline.rule
    if test is None:
        return f"drop: {name} diverged"
    unconfirmed = ", but the new seeds do not confirm it" if test.passed and decision.verdict == "drop" else ""
    lines = [f"{decision.verdict}: {format_gain(name, test)}{unconfirmed if confirmation else ''}", _format_test(test)]
    if confirmation:
        lines.append(f"confirmation on {format_count(confirmation.runs, 'new seed')}: {_format_test(confirmation)}")
    if decision.verdict == "keep":
        lines.append(describe_guarantee(rule))
    else:
        min_gain, min_gain_with_more_runs = baseline.detectable_gains
        lines.append(
            f"Without pairing, true gains below {min_gain:.4f} are detected with less than 50% power "
            f"({min_gain_with_more_runs:.4f} with {max(RECOMMENDED_BASELINE_RUNS, rule.baseline_runs)} baseline runs "
            f"and --runs {3 * rule.max_runs})."
        )
    return "\n  ".join(lines)


def describe_guarantee(rule: LegacyRule | SequentialRule) -> str:
    """State the error rate of a rule and its assumptions."""
    rate = (
        f"The probability of any false positive in {MAX_CHANGES} changes is at most {FAMILY_WISE_ALPHA:.0%} if "
        f"losses are normally "
        "distributed across seeds"
    )
    if rule.confirm_seeds:  # the number of new seeds that must confirm a gain
        return f"{rate}; variances may differ."
    return (
        f"{rate} and no change has a larger variance than the baseline; "
        f"--confirm {RECOMMENDED_CONFIRM_SEEDS} allows any variance."
    )


def tabulate_trial(name: str, result: Mapping[str, Any]) -> Table:
    """Build a table with one row per test from the return value of `trial`."""
    header = ["change", "verdict", "test", "runs", "gain", "95% CI low", "95% CI high", "t", "df", "p", "level"]
    rows: list[list[Cell]] = []
    for test, suffix in ((result["test"], ""), (result["confirmation"], " (new seeds)")):
        if test:
            numbers = [Number(test["runs"]), *(Number(value, "+.4f") for value in (test["gain"], *test["interval"]))]
            numbers += [Number(test["t"], ".2f"), Number(test["df"] or math.inf, ".3g")]
            numbers += [Number(test["p"], ".2g"), Number(test["alpha"], ".2g")]
            rows.append([name, result["verdict"], test["name"] + suffix, *numbers])
    methods = (
        "The gain is the baseline's loss minus the change's, in nats per token. One-sided p-values and two-sided CIs "
        f"are unadjusted; the level accounts for multiple testing. {result['guarantee']}"
    )
    # `said` is the human-readable verdict.
    notes = [methods if rows else result["said"], *([f"Next run: {result['command']}"] if result["command"] else [])]
    return Table(header, rows or [[name, result["verdict"], *[""] * (len(header) - 2)]], notes)


def _format_test(test: GainTest) -> str:
    low, high = test.interval
    return (
        f"{test.name}, t({round(test.df, 1):g}) = {test.t:.2f}, one-sided p = {test.p:.2g} (level {test.alpha:.2g}), "
        f"gain {test.gain:+.4f}, unadjusted 95% CI [{low:+.4f}, {high:+.4f}]"
    )
