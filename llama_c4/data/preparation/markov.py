"""Prepare a synthetic cache by sampling tokens from a Markov chain."""

from __future__ import annotations

from typing import Any

import numpy as np

from llama_c4.config.schema import MarkovConfig
from llama_c4.data.cache import CACHE_FORMAT, CACHE_VERSION, TokenCache, get_token_dtype
from llama_c4.data.cache_match import compare_settings, has_enough_tokens, reject_differences
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.preparation.progress import PreparationDisplay
from llama_c4.data.preparation.shards import EncodedBatch, FullShards, SplitWriter
from llama_c4.data.sources.build import build_markov_settings
from llama_c4.data.sources.markov import build_chain


class MarkovPreparation:
    """Writes both splits of a Markov chain. This takes only seconds, so an interrupted preparation starts over."""

    def __init__(self, data: MarkovConfig, *, vocab_size: int, display: PreparationDisplay) -> None:
        self._data = data
        self._chain = build_chain(data, vocab_size=vocab_size)
        self._settings = build_markov_settings(data, vocab_size=vocab_size)
        self._display = display

    def is_large_enough(self, cache: TokenCache) -> bool:
        """Check that both splits are complete. `check_existing` compares their lengths with the config."""
        return has_enough_tokens(cache.train, None) and has_enough_tokens(cache.validation, None)

    def check_existing(self, cache: TokenCache) -> None:
        reject_differences(cache, compare_settings(cache.manifest, self._settings))
        cache.verify()

    def build(self, working_folder: WorkingFolder, base: TokenCache | None) -> dict[str, Any]:
        working_folder.resume({"settings": self._settings}, base=None)
        return {
            **self._settings,
            "format": CACHE_FORMAT,
            "version": CACHE_VERSION,
            "eos_id": None,
            "tokenizer": None,
            "entropy_floor": self._chain.entropy_rate,
            "entropy_std": self._chain.entropy_std,
            "ancestors": [],
            "validation_complete": True,
            "splits": {
                "train": self._write(working_folder, "train", self._data.train_tokens),
                "validation": self._write(working_folder, "validation", self._data.validation_tokens),
            },
        }

    def _write(self, working_folder: WorkingFolder, split: str, num_tokens: int) -> dict[str, Any]:
        self._display.start(split)
        writer = SplitWriter(
            working_folder.path,
            split,
            shard_tokens=self._data.shard_tokens,
            start=FullShards(),
            on_full_shard=lambda _: None,
            dtype=get_token_dtype(self._settings["vocab_size"]),
        )
        try:
            for tokens in self._chain.tokens(split, num_tokens):
                writer.add(EncodedBatch(tokens, [], np.empty(0, np.int64)))
                self._display.update(documents=0, tokens=writer.num_tokens, fraction=writer.num_tokens / num_tokens)
            record = writer.finish()
        finally:
            writer.abort()
        return {**record, "text_bytes": None, "cursor": None, "complete": True, "files": [], "skipped": {}}
