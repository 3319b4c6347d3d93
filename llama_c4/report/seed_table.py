"""Render the report's table of configurations, with their mean losses across seeds and confidence intervals.

In names and output, `recipe` means a configuration apart from its seeds. The subset loss is measured on a fixed subset
of the validation split.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from llama_c4.metrics import formatting
from llama_c4.report.markup import EMPTY_MARKUP, Markup, element, join_markup
from llama_c4.report.run_details import render_scrolling_table
from llama_c4.results.final_losses import Recipe, get_final_loss, get_final_subset_loss
from llama_c4.results.labels import find_differing_keys, format_setting_value, spell_key
from llama_c4.results.run_summary import DATA_SEED, SEED_KEY, RunSummary
from llama_c4.studies.ranking import CAPTION, format_gap_to_best, format_loss_with_ci
from llama_c4.studies.study import RankingEntry, Study

MAX_ROWS = 50
"""Tables with more rows are collapsed."""


def render_seed_table(runs: Sequence[RunSummary]) -> Markup:
    """Render one row per configuration, best first; empty if no configuration has several finished seeds."""
    has_final_loss = any(get_final_loss(run) is not None for run in runs if not run.is_diverged)
    get_loss, heading = (get_final_loss, "final loss") if has_final_loss else (get_final_subset_loss, "subset loss")
    studies = {heading: Study.from_runs(runs, get_loss)}
    if all(entry.seeds == 1 for entry in studies[heading].ranking):
        return EMPTY_MARKUP
    if any(run.training_sample_loss is not None for run in runs):
        studies["training sample"] = Study.from_runs(runs, lambda run: run.training_sample_loss)
        studies["min subset loss"] = Study.from_runs(runs, lambda run: run.best_subset_loss)
    columns = {name: {entry.recipe: entry for entry in study.ranking} for name, study in studies.items()}
    return join_markup(element("h2", "Results across seeds"), _render_table(studies[heading].recipes, columns))


def _render_table(recipes: Sequence[Recipe], columns: Mapping[str, Mapping[str, RankingEntry]]) -> Markup:
    """Render one row per configuration with the settings that differ, sorted by the first loss column."""
    (loss_heading, main_entries), *other_columns = columns.items()
    order = {recipe: index for index, recipe in enumerate(main_entries)}
    keys = [key for key in find_differing_keys([r.settings for r in recipes]) if key not in (SEED_KEY, DATA_SEED)]
    headings = [element("th", spell_key(key)) for key in keys]
    headings += [element("th.number", loss_heading), element("th", "may be the best"), element("th.number", "Δ loss")]
    headings += [element("th.number", heading) for heading in (*(heading for heading, _ in other_columns), "seeds")]
    rows = []
    for recipe in sorted(recipes, key=lambda recipe: order.get(recipe.label, len(order))):
        entry = main_entries.get(recipe.label)
        cells = [element("td.setting", format_setting_value(recipe.settings, key)) for key in keys]
        cells += [
            element("td.number", format_loss_with_ci(entry)),
            element("td", "yes" if entry and entry.may_be_best else ""),
        ]
        other_losses = [format_loss_with_ci(entries.get(recipe.label)) for _, entries in other_columns]
        cells += [
            element("td.number", text)
            for text in (format_gap_to_best(entry), *other_losses, _format_seed_counts(recipe))
        ]
        rows.append(element("tr", cells))
    table = render_scrolling_table(element("thead", element("tr", headings)), element("tbody", rows))
    if len(rows) > MAX_ROWS:
        table = element("details", element("summary", f"All {len(rows):,} recipes"), table)
    return join_markup(table, element("p.muted", CAPTION))


def _format_seed_counts(recipe: Recipe) -> str:
    """Format the number of runs (for branches, of trunks), and how many of them diverged or are unfinished."""
    diverged = sum(run.is_diverged for run in recipe.runs)
    unfinished = len({run.draw for run in recipe.runs}) - len(recipe.losses)  # `draw` is a run's seeds
    parts = [f"{diverged} diverged" if diverged else "", f"{unfinished} not finished" if unfinished else ""]
    count = len({run.draw for run in recipe.runs}) if recipe.runs[0].is_branch else len(recipe.runs)
    return ", ".join(filter(None, [formatting.format_integer(count), *parts]))
