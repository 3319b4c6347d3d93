"""Which runs share a line of a figure: those that differ in their seed alone, as their mean. And what it is called."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from llama_c4.metrics import formatting
from llama_c4.report.plotting.palette import NUM_LOOKS
from llama_c4.results.corpus import by_corpus
from llama_c4.results.labels import apart, labels, short_names
from llama_c4.results.run_summary import SEED, RunSummary

MAX_LINES = 12
"""Lines of a figure about more recipes than there are looks."""


@dataclass(frozen=True)
class Line:
    """Runs that a figure shows as one.

    Attributes:
        runs: One run, or runs of one recipe, each with a seed of its own, that have come equally far.
        label: What tells it from the other lines; empty where it is the only one.
    """

    runs: tuple[RunSummary, ...]
    label: str = ""


def lines_of(runs: Sequence[RunSummary]) -> list[Line]:
    """The lines of some runs, in the order of the first run of each."""
    found = groups_of(runs)
    return [Line(group, name) for group, name in zip(found, _names(found), strict=True)]


def rank_of(group: Sequence[RunSummary]) -> tuple[bool, int, float]:
    """Sorts groups as their runs: by the mean of the losses."""
    ranks = [run.rank for run in group]
    return any(rank[0] for rank in ranks), max(rank[1] for rank in ranks), fmean(rank[2] for rank in ranks)


def groups_of(runs: Sequence[RunSummary]) -> list[tuple[RunSummary, ...]]:
    """Runs that share a line. One that has diverged has a line of its own."""
    groups: dict[tuple[object, ...], list[RunSummary]] = {}
    for run in runs:
        key: tuple[object, ...] = (run.recipe, run.path if run.is_diverged else run.targets)
        while any(other.draw == run.draw for other in groups.get(key, ())):
            key = (*key, "again")  # two runs with the same seed are no sample of seeds
        groups.setdefault(key, []).append(run)
    return [tuple(group) for group in groups.values()]


def _names(groups: Sequence[tuple[RunSummary, ...]]) -> list[str]:
    """What tells the lines apart: settings, how far runs of one recipe have come, at last their names."""
    if len(groups) < 2:
        return [""] * len(groups)
    first = [group[0] for group in groups]
    seeds: list[Any] = [[run.seed for run in group] if len(group) > 1 else group[0].seed for group in groups]
    found = labels([{**run.settings, SEED: seed} for run, seed in zip(first, seeds, strict=True)])
    found = apart(found, lambda alike: [formatting.percent(first[at].targets, first[at].total_targets) for at in alike])
    return apart(found, lambda alike: short_names([first[at].name for at in alike]))


def shown_runs(runs: Sequence[RunSummary]) -> list[RunSummary]:
    """The runs that figures show: all, or those of the best recipes of each corpus, where there are more than looks."""
    if len(groups_of(runs)) <= NUM_LOOKS:
        return list(runs)
    corpora = by_corpus(runs).values()
    share = math.ceil(MAX_LINES / len(corpora))
    best = [group for own in corpora for group in sorted(groups_of(own), key=rank_of)[:share]]
    shown = {run.path for group in best[:NUM_LOOKS] for run in group}
    return [run for run in runs if run.path in shown]


# --- corpora ----------------------------------------------------------------------------------------------------------
