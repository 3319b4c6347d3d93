"""Group runs by corpus and vocabulary, since only losses within such a group are comparable."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from llama_c4.config.fields import leaves
from llama_c4.studies.results.labels import build_run_labels, disambiguate
from llama_c4.studies.results.run_summary import RunSummary


def group_by_corpus(runs: Iterable[RunSummary]) -> dict[str, list[RunSummary]]:
    """Group runs with the same corpus and vocabulary under a descriptive name."""
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        groups.setdefault(repr(_get_corpus_settings(run)), []).append(run)
    corpora = [_get_corpus_settings(group[0]) for group in groups.values()]
    names = [f"{corpus.get('data.name', 'unknown')}, {_format_vocabulary(corpus)}" for corpus in corpora]
    names = disambiguate(names, lambda indices: build_run_labels([corpora[index] for index in indices]))
    return dict(zip(names, groups.values(), strict=True))


def is_corpus_key(key: str) -> bool:
    """Check whether a config key determines the text or vocabulary on which losses are measured."""
    if key.startswith("data."):
        return key not in leaves() or leaves()[key][0].selects == "corpus"
    return key == "model.vocab_size"


def _get_corpus_settings(run: RunSummary) -> dict[str, Any]:
    data_settings = {
        key: value for key, value in run.settings.items() if key.startswith("data.") and is_corpus_key(key)
    }
    return data_settings | {"model.vocab_size": run.settings.get("model.vocab_size")}


def _format_vocabulary(corpus: dict[str, Any]) -> str:
    size = corpus["model.vocab_size"]
    return f"vocabulary of {size:,}" if isinstance(size, int) else "unknown vocabulary"
