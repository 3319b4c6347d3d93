"""Group runs by corpus and vocabulary, since only losses within such a group are comparable."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from llama_c4.results.labels import apart, labels
from llama_c4.results.run_summary import RunSummary

# Settings of the data that choose among its tokens, and not the corpus from which they come.
_READING = ("cache_dir", "loader", "shuffle_group_size", "buffer_size_mib", "prefetch", "fixed_tokens", "shard_tokens")
_PREPARING = ("prepare_processes", "train_tokens", "shuffle_documents", "shuffle_seed", "max_skipped", "passes")
_NO_CORPUS = {f"data.{name}" for name in (*_READING, *_PREPARING)}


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
