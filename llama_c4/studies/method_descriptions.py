"""Describe significance tests, their assumptions and sample sizes, with the same wording for every command."""

from __future__ import annotations

import math
from collections.abc import Collection

from llama_c4.config.formatting import format_count
from llama_c4.stats.multiple_comparisons import Contrast
from llama_c4.stats.seed_variance import Noise
from llama_c4.stats.t_tests import Difference
from llama_c4.studies.table_formats import Cell, Number, Table, format_p

TEST_COLUMNS = ("95% CI low", "95% CI high", "t", "df", "p", "test")


def format_interval(interval: tuple[float, float]) -> str:
    return "[{:+.4f}, {:+.4f}]".format(*interval)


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
    """Drop t, empty columns, `failed` if no run failed, and `test` if all rows use the same test."""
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
    """Describe the tests and their assumptions. tests/stats/test_error_rates.py measures the quoted error rates."""
    if not contrasts:
        return "No significance test was possible."
    tests = " or ".join(sorted({contrast.difference.test for contrast in contrasts}))
    recipes = max(contrast.recipes for contrast in contrasts)
    text = f"Final losses were compared by a two-sided {tests}, assuming independent seeds and normal errors."
    if recipes > 2:
        text += f" P-values and 95% CIs are Tukey-adjusted for all pairs of {recipes:,} recipes."
    if "moderated" in tests and recipes > 2:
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


def describe_noise(noise: Noise, source: str = "") -> str:
    """Format the sd across seeds and how it was estimated. `source` names the runs used, such as `of stage 20m`."""
    if math.isinf(noise.spread_freedom):
        return f"{noise.spread:.4f} (as given)"
    estimator = "median-based" if noise.is_moderated and noise.recipes > 2 else "pooled"
    origin = f"{format_count(noise.recipes, 'recipe')} {source}".rstrip()
    text = f"{noise.spread:.4f} ({estimator}, from {origin}, df = {noise.spread_freedom:g})"
    return f"{text}; the seed explains {noise.share:.0%} of the variance" if noise.has_seed_effect else text


def advise_seeds(diff: Difference, seeds: int, tie: float) -> str:
    """Recommend a sample size for an inconclusive difference. `seeds` is the smaller of the two seed counts."""
    effect = max(tie, abs(diff.mean))
    required_seeds = diff.required_seeds(effect)
    if required_seeds <= seeds and diff.detectable_effect <= effect:
        plan = f"compare only these two recipes, on {max(3, seeds)} new seeds"
    else:
        plan = f"detecting {effect:.2g} needs about {max(required_seeds, seeds + 1):,} seeds per recipe in total"
    return f"{plan} (run them all, then test once)"
