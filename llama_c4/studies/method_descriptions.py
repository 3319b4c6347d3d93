"""Describe significance tests, their assumptions and sample sizes, with the same wording for every command.

A `Contrast` is a test of the loss difference between two configurations (`recipes` in names and output). In field
names, `freedom` means degrees of freedom, and `spread` is the standard deviation across seeds.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from llama_c4.config.formatting import format_count
from llama_c4.studies.stats.multiple_comparisons import Contrast
from llama_c4.studies.stats.seed_variance import SeedVariance
from llama_c4.studies.stats.t_tests import Difference
from llama_c4.studies.table_formats import Cell, Number, Table, format_p

TEST_COLUMNS = ("95% CI low", "95% CI high", "t", "df", "p", "test")


def format_interval(interval: tuple[float, float] | None, spec: str = "+.4f") -> str:
    """Format a confidence interval; empty if it is unknown."""
    return "" if interval is None else f"[{interval[0]:{spec}}, {interval[1]:{spec}}]"


def format_test(contrast: Contrast) -> str:
    """Format a test for a sentence: `paired t-test, t(2) = 25.71, p = 0.0015`."""
    diff = contrast.difference
    statistic = "z" if math.isinf(diff.freedom) else f"t({round(diff.freedom, 1):g})"
    return (
        f"{diff.test}, {statistic} = {diff.t:.2f}, {'adjusted ' if contrast.recipes > 2 else ''}{format_p(contrast.p)}"
    )


def build_contrast_cells(contrast: Contrast | None) -> list[Cell]:
    """Build the cells of `TEST_COLUMNS`; they are empty if there is no test."""
    if contrast is None:
        return [""] * len(TEST_COLUMNS)
    diff = contrast.difference
    bounds = [Number(end, "+.4f") for end in contrast.interval]
    return [*bounds, Number(diff.t, ".2f"), Number(diff.freedom, ".1f"), Number(contrast.p, "p"), diff.test]


def drop_redundant_columns(table: Table) -> Table:
    """Drop the columns `t`, `failed` if no run failed, `test` if all rows use the same test, and any empty column."""
    kept_columns = []
    for column, name in enumerate(table.header):
        values = {str(row[column]) for row in table.rows} - {""}
        is_redundant = name == "t" or (name == "test" and len(values) == 1) or (name == "failed" and values == {"0"})
        if not is_redundant and (values or not table.rows):
            kept_columns.append(column)
    return Table(
        [table.header[i] for i in kept_columns], [[row[i] for i in kept_columns] for row in table.rows], table.notes
    )


def describe_methods(contrasts: Collection[Contrast]) -> str:
    """Describe the tests and their assumptions. test_error_rates.py measures the quoted error rates."""
    if not contrasts:
        return "No significance test was possible."
    tests = " or ".join(sorted({contrast.difference.test for contrast in contrasts}))
    num_configs = max(contrast.recipes for contrast in contrasts)
    text = f"Final losses were compared by a two-sided {tests}, assuming independent seeds and normal errors."
    if num_configs > 2:
        text += f" P-values and 95% CIs are Tukey-adjusted for all pairs of {num_configs:,} recipes."
    if "moderated" in tests and num_configs > 2:
        return (
            f"{text} Small variances were shrunk towards the variance of the best recipes. If variances or "
            "correlations differ widely, the family-wise error rate exceeds 5% (7% in simulations with 3 seeds)."
        )
    if "moderated" in tests:
        return (
            f"{text} A recipe with few runs borrows variance from other runs. If its true sd is larger, the "
            "false-positive rate exceeds 5% (10% in simulations of 16 against 3 runs with twice the sd)."
        )
    if any(contrast.difference.is_borrowed for contrast in contrasts):
        return f"{text} The 5% false-positive rate holds only if all recipes have the same sd."
    return text


def describe_noise(seed_variance: SeedVariance, source: str = "") -> str:
    """Format the standard deviation across seeds and how it was estimated.

    `source` names the runs that it comes from, such as `stage 20m`.
    """
    if math.isinf(seed_variance.spread_freedom):
        return f"{seed_variance.spread:.4f} (as given)"
    estimator = "median-based" if seed_variance.is_moderated and seed_variance.recipes > 2 else "pooled"
    origin = format_count(seed_variance.recipes, "recipe") + (source and f" of {source}")
    text = f"{seed_variance.spread:.4f} ({estimator}, from {origin}, df = {seed_variance.spread_freedom:g})"
    return (
        f"{text}; the seed explains {seed_variance.share:.0%} of the variance"
        if seed_variance.has_seed_effect
        else text
    )


def describe_power(runner_up: Difference) -> str:
    return f"{runner_up.detectable_effect:.4f} at 80% power, in an unadjusted test of the best two"


def advise_seeds(diff: Difference, num_seeds: int, equivalence_margin: float) -> str:
    """Recommend a sample size for an inconclusive difference.

    Args:
        diff: The test of two configurations.
        num_seeds: Seed count of the configuration that has fewer seeds.
        equivalence_margin: Smallest loss difference that matters, in nats per token.
    """
    effect = max(equivalence_margin, abs(diff.mean))
    required_seeds = diff.required_seeds(effect)
    if required_seeds <= num_seeds and diff.detectable_effect <= effect:
        plan = f"compare only these two recipes, on {max(3, num_seeds)} new seeds"
    else:
        plan = f"detecting {effect:.2g} needs about {max(required_seeds, num_seeds + 1):,} seeds per recipe in total"
    return f"{plan} (run them all, then test once)"
