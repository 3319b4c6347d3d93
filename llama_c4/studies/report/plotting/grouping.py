"""Group runs that differ only in their seed into the lines of a figure, and label the lines."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from llama_c4.storage.metrics import formatting
from llama_c4.studies.report.plotting.palette import NUM_STYLES
from llama_c4.studies.results.corpus import group_by_corpus
from llama_c4.studies.results.labels import build_run_labels, disambiguate, shorten_names
from llama_c4.studies.results.run_summary import SEED_KEY, RunSummary
from llama_c4.studies.results.sources import get_seeds

MAX_LINES = 12
"""Number of lines to plot if there are more configurations than line styles."""


@dataclass(frozen=True)
class Line:
    """Runs that a figure shows as one line.

    Attributes:
        runs: One run, or runs of one configuration with distinct seeds and equal progress.
        label: Text that distinguishes the line from the others; empty if it is the only line.
    """

    runs: tuple[RunSummary, ...]
    label: str = ""


def build_lines(runs: Sequence[RunSummary]) -> list[Line]:
    """Group runs into labelled lines, in order of first appearance."""
    groups = group_by_line(runs)
    return [Line(group, name) for group, name in zip(groups, _label_lines(groups), strict=True)]


def group_sort_key(group: Sequence[RunSummary]) -> tuple[bool, int, float]:
    """Combine the runs' sort keys (is diverged, kind of loss available, loss), so that groups sort by mean loss."""
    sort_keys = [run.rank for run in group]
    return (
        any(sort_key[0] for sort_key in sort_keys),
        max(sort_key[1] for sort_key in sort_keys),
        fmean(sort_key[2] for sort_key in sort_keys),
    )


def group_by_line(runs: Sequence[RunSummary]) -> list[tuple[RunSummary, ...]]:
    """Group the runs that share a line. Each diverged run gets a separate line."""
    groups: dict[tuple[object, ...], list[RunSummary]] = {}
    for run in runs:
        # `recipe` identifies the configuration, `targets` counts tokens trained on, and `draw` holds the seeds.
        key: tuple[object, ...] = (run.recipe, run.path if run.is_diverged else run.targets)
        while any(_get_all_seeds(other) == _get_all_seeds(run) for other in groups.get(key, ())):
            key = (*key, "again")  # runs with the same seed are not independent replicates
        groups.setdefault(key, []).append(run)
    return [tuple(group) for group in groups.values()]


def _get_all_seeds(run: RunSummary) -> tuple[object, object]:
    return run.draw, get_seeds(run.settings)  # they differ only for a branch with other seeds than its trunk


def _label_lines(groups: Sequence[tuple[RunSummary, ...]]) -> list[str]:
    """Label lines by their differing settings, then by progress, and finally by run name."""
    if len(groups) < 2:
        return [""] * len(groups)
    first_runs = [group[0] for group in groups]
    seeds: list[Any] = [[run.seed for run in group] if len(group) > 1 else group[0].seed for group in groups]
    names = build_run_labels([{**run.settings, SEED_KEY: seed} for run, seed in zip(first_runs, seeds, strict=True)])
    names = disambiguate(
        names,
        lambda indices: [
            formatting.format_percent(first_runs[index].targets, first_runs[index].total_targets) for index in indices
        ],
    )
    return disambiguate(names, lambda indices: shorten_names([first_runs[index].name for index in indices]))


def select_plotted_runs(runs: Sequence[RunSummary]) -> list[RunSummary]:
    """Select all runs or, if there are more lines than styles, the runs of each corpus's best configurations."""
    if len(group_by_line(runs)) <= NUM_STYLES:
        return list(runs)
    corpora = group_by_corpus(runs).values()
    lines_per_corpus = math.ceil(MAX_LINES / len(corpora))
    best = [
        group
        for corpus_runs in corpora
        for group in sorted(group_by_line(corpus_runs), key=group_sort_key)[:lines_per_corpus]
    ]
    selected = {run.path for group in best[:NUM_STYLES] for run in group}
    return [run for run in runs if run.path in selected]
