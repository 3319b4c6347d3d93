"""Prepare token caches from pre-tokenized files, and from text corpora with sequence packing.

Sequence packing takes only seconds or minutes, so it starts over after an interruption. A text corpus is first
tokenized into an intermediate cache in the working folder (`NAME.partial`); an interrupted tokenization does resume.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Iterable, Iterator
from dataclasses import asdict, replace
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from llama_c4.config.errors import DataError
from llama_c4.config.schema import TextConfig, TokenFilesConfig
from llama_c4.data.cache import (
    CACHE_FORMAT,
    CACHE_TOKENIZER_FILE,
    CACHE_VERSION,
    TokenCache,
    TokenDtype,
    Tokens,
    TokenSplit,
    get_token_dtype,
    read_provenance,
)
from llama_c4.data.cache_match import compare_files, compare_settings, has_enough_tokens, reject_differences
from llama_c4.data.preparation.partial_cache import TEXT_CACHE_FOLDER, WorkingFolder, claim_working_folder
from llama_c4.data.preparation.progress import PreparationDisplay
from llama_c4.data.preparation.sequence_packing import pack_stream
from llama_c4.data.preparation.shards import EncodedBatch, FullShards, SplitWriter, translate_write_errors
from llama_c4.data.preparation.text import TextPreparation, build_ancestors, resolve_train_tokens
from llama_c4.data.preparation.text_split import has_min_tokens
from llama_c4.data.sources.build import build_row_settings, build_token_file_settings
from llama_c4.data.token_files import TokenFiles

_PIECE_TOKENS = 1 << 24


class TokenFilesPreparation:
    """Copies token files into a cache, with or without sequence packing, up to the requested token count.

    Args:
        data: The data config.
        vocab_size: The model's vocabulary size.
        context_length: T. With sequence packing, each row has T + 1 tokens.
        train_tokens_needed: Training tokens to copy if `data.train_tokens` is null.
        display: Shows progress and warnings.
    """

    def __init__(
        self,
        data: TokenFilesConfig,
        *,
        vocab_size: int,
        context_length: int,
        train_tokens_needed: int | None,
        display: PreparationDisplay,
    ) -> None:
        self._data, self._display, self._context_length = data, display, context_length
        self._vocab_size, self._dtype = vocab_size, get_token_dtype(vocab_size)
        self._min_tokens = {
            "train": data.train_tokens or train_tokens_needed,
            "validation": None if data.validation_tokens is None else data.validation_tokens + 1,
        }

    def is_large_enough(self, cache: TokenCache) -> bool:
        return all(has_enough_tokens(split, self._min_tokens[split.name]) for split in (cache.train, cache.validation))

    def check_existing(self, cache: TokenCache) -> None:
        settings = build_token_file_settings(self._data, vocab_size=self._vocab_size)
        row_settings = build_row_settings(self._data, context_length=self._context_length)
        source = self._open_source()
        reject_differences(
            cache, compare_settings(cache.manifest, settings | row_settings) + compare_files(cache, source.files)
        )
        cache.verify()

    def build(self, working_folder: WorkingFolder, base: TokenCache | None) -> dict[str, Any]:
        settings, source = build_token_file_settings(self._data, vocab_size=self._vocab_size), self._open_source()
        working_folder.resume({"settings": settings}, base=None)
        is_packed = self._data.longest_document is not None
        source.check_metadata(self._display.warn)
        splits = {
            "validation": self._write(working_folder, "validation", source.stream("validation"), source),
            "train": self._write(
                working_folder, "train", source.rows() if is_packed else source.stream("train"), source
            ),
        }
        overlap = asdict(working_folder.measure_overlap(splits, self._data.document_begin, self._dtype))
        skipped = source.selection.skipped_names()
        working_folder.write_provenance({"overlap": overlap, "packing": source.packing, "skipped_files": skipped})
        return {
            **settings,
            **(build_row_settings(self._data, context_length=self._context_length) if is_packed else {}),
            "format": CACHE_FORMAT,
            "version": CACHE_VERSION,
            "eos_id": self._data.document_begin,
            "tokenizer": None,
            "entropy_floor": None,
            "ancestors": build_ancestors(base),
            "validation_complete": self._min_tokens["validation"] is None,
            "splits": splits,
        }

    def _open_source(self) -> TokenFiles:
        return TokenFiles(self._data, vocab_size=self._vocab_size, context_length=self._context_length)

    def _write(
        self, working_folder: WorkingFolder, split: str, pieces: Iterator[Tokens], source: TokenFiles
    ) -> dict[str, Any]:
        record = write_tokens(
            working_folder, split, pieces, self._data.shard_tokens, self._min_tokens[split], self._display, self._dtype
        )
        files = [
            {"name": file.name, "bytes": file.num_bytes, "sha256": file.sha256} for file in source.opened_files[split]
        ]
        return {**record, "files": files}


class PackedTextPreparation:
    """Tokenizes a corpus and packs its training documents into rows. Validation remains a token stream."""

    def __init__(
        self,
        data: TextConfig,
        *,
        vocab_size: int,
        context_length: int,
        train_tokens_needed: int | None,
        display: PreparationDisplay,
    ) -> None:
        self._data, self._vocab_size, self._display = data, vocab_size, display
        self._row_settings = build_row_settings(data, context_length=context_length)
        self._min_tokens = resolve_train_tokens(data, train_tokens_needed)
        self._text_preparation = self._build_text_preparation(self._min_tokens)

    def is_large_enough(self, cache: TokenCache) -> bool:
        return self._text_preparation.is_large_enough(cache)

    def check_existing(self, cache: TokenCache) -> None:
        reject_differences(cache, compare_settings(cache.manifest, self._row_settings))
        self._text_preparation.check_existing(cache)

    def build(self, working_folder: WorkingFolder, base: TokenCache | None) -> dict[str, Any]:
        data_settings = {
            **asdict(self._data),
            "cache_dir": None,
            "train_tokens": None,
            "prepare_processes": None,
        }
        del data_settings["padded_rows"]  # always false, and absent from preparations that older versions started
        working_folder.resume({**self._row_settings, "data": data_settings, "vocab_size": self._vocab_size}, base=None)
        text_cache = self._prepare_text_cache(working_folder.path / TEXT_CACHE_FOLDER, self._min_tokens)
        fingerprint = text_cache.manifest["tokenizer"]["fingerprint"]
        if (
            base is not None
            and base.manifest["tokenizer"]["fingerprint"] != fingerprint
            and self._data.tokenizer == "train"
        ):
            raise DataError(
                f"data.cache_dir={base.path} cannot be extended, because data.tokenizer={self._data.tokenizer} now "
                "produces a different tokenizer. Prepare a new data.cache_dir."
            )
        train_record = self._pack(working_folder, text_cache)
        while not has_min_tokens(train_record, self._min_tokens):  # packing drops tokens, so tokenize more
            assert self._min_tokens is not None
            growth_factor = self._min_tokens / max(train_record["tokens"], self._min_tokens // 2)
            text_cache = self._prepare_text_cache(
                working_folder.path / TEXT_CACHE_FOLDER, math.ceil(text_cache.train.num_tokens * growth_factor)
            )
            train_record = self._pack(working_folder, text_cache)
        with translate_write_errors(working_folder.path):
            for name in (CACHE_TOKENIZER_FILE, *(shard.path.name for shard in text_cache.validation.shards)):
                shutil.copyfile(text_cache.path / name, working_folder.path / name)
        packing = {"read": text_cache.train.num_tokens, "kept": train_record["tokens"]}
        working_folder.write_provenance({**read_provenance(text_cache.path), "packing": packing})
        manifest = {key: value for key, value in text_cache.manifest.items() if key != "identity"}
        splits = {"validation": manifest["splits"]["validation"], "train": train_record}
        return {**manifest, **self._row_settings, "ancestors": build_ancestors(base), "splits": splits}

    def _build_text_preparation(self, train_tokens: int | None) -> TextPreparation:
        data = replace(self._data, train_tokens=train_tokens)
        return TextPreparation(
            data, vocab_size=self._vocab_size, train_tokens_needed=train_tokens, display=self._display
        )

    def _prepare_text_cache(self, folder: Path, train_tokens: int | None) -> TokenCache:
        """Tokenize the corpus, without sequence packing, into a cache with at least `train_tokens` training tokens."""
        preparation = self._build_text_preparation(train_tokens)
        text_cache = TokenCache.open(folder) if folder.exists() else None
        if text_cache is not None and preparation.is_large_enough(text_cache):
            return text_cache
        with claim_working_folder(folder) as working_folder:
            try:
                return working_folder.publish(preparation.build(working_folder, text_cache))
            except BaseException:
                working_folder.discard_if_empty()
                raise

    def _pack(self, working_folder: WorkingFolder, text_cache: TokenCache) -> dict[str, Any]:
        assert text_cache.eos_id is not None
        row_settings, dtype = self._row_settings["rows"], text_cache.train.dtype
        # Each EOS serves as the next document's begin token, so the first document needs an extra EOS.
        pieces = chain([np.array([text_cache.eos_id], dtype)], _read_pieces(text_cache.train))
        packed = pack_stream(
            pieces,
            begin=text_cache.eos_id,
            longest=row_settings["longest_document"],
            row_tokens=row_settings["context_length"] + 1,
        )
        record = write_tokens(working_folder, "train", packed, self._data.shard_tokens, None, self._display, dtype)
        text_record = text_cache.manifest["splits"]["train"]
        return {**record, **{key: text_record[key] for key in ("documents", "complete", "files", "skipped")}}


def _read_pieces(split: TokenSplit) -> Iterator[Tokens]:
    for start in range(0, split.num_tokens, _PIECE_TOKENS):
        yield split.read(start, min(_PIECE_TOKENS, split.num_tokens - start))


def write_tokens(
    working_folder: WorkingFolder,
    split: str,
    pieces: Iterable[Tokens],
    shard_tokens: int,
    min_tokens: int | None,
    display: PreparationDisplay,
    dtype: TokenDtype,
) -> dict[str, Any]:
    """Write tokens to the shards of a split until it has enough.

    Args:
        working_folder: Destination of the shards.
        split: `train` or `validation`.
        pieces: Token arrays [n], or packed rows [n, T + 1]. Rows are never cut.
        shard_tokens: Tokens per full shard.
        min_tokens: Stop once the split has this many tokens; None writes all pieces.
        display: Shows progress.
        dtype: The type in which the tokens are stored.
    Returns:
        The manifest record of the split.
    """
    display.start(split)
    writer = SplitWriter(
        working_folder.path,
        split,
        shard_tokens=shard_tokens,
        start=FullShards(),
        on_full_shard=lambda _: None,
        dtype=dtype,
    )
    complete = True
    try:
        for piece in pieces:
            tokens_per_row = piece[0].size if len(piece) else 1
            num_rows = len(piece) if min_tokens is None else -(-(min_tokens - writer.num_tokens) // tokens_per_row)
            writer.add(EncodedBatch(piece[:num_rows].reshape(-1), [], np.empty(0, np.int64)))
            fraction = None if min_tokens is None else writer.num_tokens / min_tokens
            display.update(tokens=writer.num_tokens, fraction=fraction)
            if min_tokens is not None and writer.num_tokens >= min_tokens:
                complete = False
                break
        record = writer.finish()
    finally:
        writer.abort()
    return {**record, "text_bytes": None, "cursor": None, "complete": complete, "files": [], "skipped": {}}
