"""Render the report's table of configurations, with their mean losses across seeds and confidence intervals.

In names and output, `recipe` means a configuration apart from its seeds. The subset loss is measured on a fixed subset
of the validation split.
"""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.storage.metrics import formatting
from llama_c4.studies.ranking import CAPTION, format_gap_to_best, format_loss_with_ci
from llama_c4.studies.report.markup import EMPTY_MARKUP, Markup, element, join_markup, render_table
from llama_c4.studies.results.final_losses import Recipe, get_final_loss, get_final_subset_loss
from llama_c4.studies.results.labels import find_differing_keys, format_setting_value, spell_key
from llama_c4.studies.results.run_summary import DATA_SEED, SEED_KEY, RunSummary
from llama_c4.studies.study import RankingEntry, Study

RANKING_COLUMNS = (("may be the best", ""), ("Δ loss", "number"))
"""The columns that follow the loss in every ranking table."""


def render_seed_table(runs: Sequence[RunSummary]) -> Markup:
    """Render one row per configuration, best first; empty if no configuration has several finished seeds."""
    has_final_loss = any(get_final_loss(run) is not None for run in runs if not run.is_diverged)
    get_loss, heading = (get_final_loss, "final loss") if has_final_loss else (get_final_subset_loss, "subset loss")
    study = Study.from_runs(runs, get_loss)
    if all(entry.seeds == 1 for entry in study.ranking):
        return EMPTY_MARKUP
    others = {}
    if any(run.training_sample_loss is not None for run in runs):
        others["training sample"] = Study.from_runs(runs, lambda run: run.training_sample_loss)
        others["min subset loss"] = Study.from_runs(runs, lambda run: run.best_subset_loss)
    keys = [key for key in find_differing_keys([r.settings for r in study.recipes]) if key not in (SEED_KEY, DATA_SEED)]
    columns = [*((spell_key(key), "setting") for key in keys), (heading, "number"), *RANKING_COLUMNS]
    rows = [
        [
            *(format_setting_value(recipe.settings, key) for key in keys),
            *format_ranking_cells(study.entries.get(recipe.label)),
            *(format_loss_with_ci(other.entries.get(recipe.label)) for other in others.values()),
            _format_seed_counts(recipe),
        ]
        for recipe in study.best_first
    ]
    table = render_table([*columns, *((name, "number") for name in (*others, "seeds"))], rows, noun="recipes")
    return join_markup(element("h2", "Results across seeds"), table, element("p.muted", CAPTION))


def format_ranking_cells(entry: RankingEntry | None, *, digits: int = 4) -> list[str]:
    """Format the loss and the cells of `RANKING_COLUMNS`."""
    return [
        format_loss_with_ci(entry, digits=digits),
        "yes" if entry and entry.may_be_best else "",
        format_gap_to_best(entry),
    ]


def _format_seed_counts(recipe: Recipe) -> str:
    """Format the number of runs (for branches, of trunks), and how many of them diverged or are unfinished."""
    diverged = sum(run.is_diverged for run in recipe.runs)
    unfinished = len({run.draw for run in recipe.runs}) - len(recipe.losses)  # `draw` is a run's seeds
    parts = [f"{diverged} diverged" if diverged else "", f"{unfinished} not finished" if unfinished else ""]
    count = len({run.draw for run in recipe.runs}) if recipe.runs[0].is_branch else len(recipe.runs)
    return ", ".join(filter(None, [formatting.format_integer(count), *parts]))
