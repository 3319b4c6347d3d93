"""Chart an ablation: the difference that each single change makes to the baseline's final loss."""

from collections.abc import Sequence

from llama_c4.results.descriptions import format_difference, format_interval
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.report.plotting.chart import Chart, Estimate
from llama_c4.results.report.plotting.notes import describe_omissions
from llama_c4.results.report.plotting.palette import get_line_style
from llama_c4.results.report.plotting.spec import Plot
from llama_c4.results.runs.labels import format_label, rename_label
from llama_c4.results.runs.run_summary import RunSummary


def build_ablation_chart(plot: Plot, runs: Sequence[RunSummary]) -> Chart:
    """Build a forest plot with one row per change from `plot.baseline`, best first."""
    recipe_set = RecipeSet.from_runs(runs)
    design = recipe_set.design
    tried = [recipe for recipe in recipe_set.best_first if recipe.losses]
    baseline = next(recipe.label for recipe in tried if recipe.runs[0].recipe == plot.baseline)
    renames = runs[0].renames

    estimates = []
    for recipe in tried:
        if recipe.label == baseline:
            continue
        change = format_label(design.settings[recipe.label], design.list_differences(baseline, recipe.label))
        name = recipe.label if recipe.label in renames.values() else rename_label(change, renames)
        estimates.append(_estimate_change(recipe_set, baseline, recipe.label, name))

    notes = [f"Baseline: {baseline}."]
    if recipe_set.seed_variance:
        notes.append("Bars: simultaneous 95% confidence intervals.")
    notes += describe_omissions(("no final loss", recipe.label) for recipe in recipe_set.recipes if not recipe.losses)
    return Chart(plot, [], [], "", notes=notes, reference=0.0, estimates=estimates)


def _estimate_change(recipe_set: RecipeSet, baseline: str, label: str, name: str) -> Estimate:
    style = get_line_style(0)
    if label not in recipe_set.entries:
        return Estimate(name, style, ["diverged"])
    contrast = recipe_set.contrast(baseline, label)
    if contrast is None or recipe_set.is_far(label) or recipe_set.is_far(baseline):
        gap = recipe_set.entries[label].loss - recipe_set.entries[baseline].loss
        return Estimate(name, style, [f"{format_difference(gap)}, not tested".replace("-", "−")], gap)
    gap = contrast.difference.mean
    numbers = f"{format_difference(gap)} {format_interval(contrast.interval)}"
    return Estimate(name, style, [numbers.replace("-", "−")], gap, *contrast.interval)
