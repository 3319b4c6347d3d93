"""Which runs share a line of a figure: those that differ in their seed alone, as their mean. And what it is called."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from llama_c4.metrics import units
from llama_c4.report.ledger import SEED, RunSummary
from llama_c4.report.palette import NUM_LOOKS
from llama_c4.report.telling import apart, labels, short_names

MAX_LINES = 12
"""Lines of a figure about more recipes than there are looks."""
# Settings of the data that choose among its tokens, and not the corpus from which they come.
_READING = ("cache_dir", "loader", "shuffle_group_size", "buffer_size_mib", "prefetch", "fixed_tokens", "shard_tokens")
_PREPARING = ("prepare_processes", "train_tokens", "shuffle_documents", "shuffle_seed", "max_skipped", "passes")
_NO_CORPUS = {f"data.{name}" for name in (*_READING, *_PREPARING)}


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
    found = apart(found, lambda alike: [units.percent(first[at].targets, first[at].total_targets) for at in alike])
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


def by_corpus(runs: Iterable[RunSummary]) -> dict[str, list[RunSummary]]:
    """Name → runs whose losses can be compared: on one corpus and with one vocabulary."""
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        groups.setdefault(repr(_corpus(run)), []).append(run)
    corpora = [_corpus(group[0]) for group in groups.values()]
    names = [f"{corpus.get('data.name', 'unknown')}, {_entries(corpus)}" for corpus in corpora]
    names = apart(names, lambda alike: labels([corpora[at] for at in alike]))
    return dict(zip(names, groups.values(), strict=True))


def is_corpus_key(key: str) -> bool:
    """Check whether a config key determines the text or vocabulary on which losses are measured."""
    return key == "model.vocab_size" or (key.startswith("data.") and key not in _NO_CORPUS)


def _corpus(run: RunSummary) -> dict[str, Any]:
    kept = {key: value for key, value in run.settings.items() if key.startswith("data.") and is_corpus_key(key)}
    return kept | {"model.vocab_size": run.settings.get("model.vocab_size")}


def _entries(corpus: dict[str, Any]) -> str:
    size = corpus["model.vocab_size"]
    return f"vocabulary of {size:,}" if isinstance(size, int) else "unknown vocabulary"
