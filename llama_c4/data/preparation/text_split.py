"""Shuffle, tokenize and write one split of a text corpus, resuming after its existing full shards."""

import itertools
import math
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from llama_c4.config.errors import DataError
from llama_c4.config.schema import TextConfig
from llama_c4.data.cache import CACHE_TOKENIZER_FILE, TokenCache
from llama_c4.data.preparation.duplicates import DuplicateFilter, describe_duplicates
from llama_c4.data.preparation.partial_cache import WorkingFolder
from llama_c4.data.preparation.shards import Cursor, EncodedBatch, FullShards, SplitWriter
from llama_c4.data.sources.documents import (
    SHUFFLE_BYTES,
    Document,
    DocumentSource,
    ReadProgress,
    ShuffleByteLimit,
    shuffle_documents,
)
from llama_c4.data.sources.source import CacheRequest
from llama_c4.data.sources.text_files import describe_files
from llama_c4.data.tokenization.encode_pool import Encoder, batch_documents, warn_on_unsafe_cuts
from llama_c4.runtime.file_lookup import exists

UNKNOWN_CHECK_TOKENS = 1_000_000
"""From this many tokens on, the fraction of `<unk>` tokens is checked after each batch, to fail early."""


@dataclass(frozen=True)
class TextSplitBuilder:
    """Writes one split to the working folder.

    Attributes:
        name: `train` or `validation`.
        data: The data config.
        source: The corpus.
        request: The cache to write. The split ends with the document that reaches its token count.
        working_folder: Receives the shards, and records the progress for resuming.
        encoder: Tokenizes the documents.
        vocab_size: The cache's vocabulary size, which may be below the tokenizer's.
        duplicates: Shared by both splits, to keep validation documents out of training. None keeps every document.
    """

    name: str
    data: TextConfig
    source: DocumentSource
    request: CacheRequest
    working_folder: WorkingFolder
    encoder: Encoder
    vocab_size: int
    duplicates: DuplicateFilter | None

    def build(self, base: TokenCache | None, *, validation: dict[str, Any] | None) -> dict[str, Any]:
        """Return the split's manifest record, reusing an existing split if it is large enough and extending it if not.

        Args:
            base: The cache that is being extended, if any.
            validation: For the training split, the manifest record of the validation split.
        """
        name = self.name
        working_folder = self.working_folder
        base_record = base.manifest["splits"][name] if base is not None else None
        for record in (working_folder.get_finished_split(name), base_record):
            if record is not None and self.request.is_met_by(name, record):
                return record

        if validation is not None:
            self._recall_validation(validation["documents"])
        base_shards = FullShards()
        if base_record is not None:
            base_shards = FullShards.from_manifest_record(base_record, self.data.shard_tokens)
        try:
            record = self._write(base_record, start=working_folder.get_full_shards(name) or base_shards)
        except _CorpusChangedError:
            if base_record is not None:
                raise DataError(
                    f"{name}: the corpus has changed since the cache was prepared. Restore the original files, or "
                    "prepare a new data.cache_dir."
                ) from None
            self.request.display.note(f"{name}: the corpus has changed since the interruption; restarting this split")
            record = self._write(base_record, start=base_shards)
        working_folder.save_finished_split(name, record)
        return record

    def _recall_validation(self, num_documents: int) -> None:
        """Give the filter exactly the documents of the validation split, which an earlier command may have written."""
        duplicates = self.duplicates
        if duplicates is None:
            return
        if duplicates.num_recorded < num_documents:
            with closing(self.source.documents("validation", ReadProgress(self.data.max_skipped))) as documents:
                for _ in duplicates.record(itertools.islice(documents, num_documents)):
                    pass
        duplicates.truncate(num_documents)

    def _write(self, base_record: dict[str, Any] | None, *, start: FullShards) -> dict[str, Any]:
        """Write the tokens after the full shards in `start`, until there are enough or the corpus ends."""
        name = self.name
        tokenizer = self.encoder.tokenizer
        self.request.display.start(name)
        read_progress = ReadProgress(self.data.max_skipped)
        shuffle_bytes = SHUFFLE_BYTES if base_record is None else base_record.get("shuffle_bytes", SHUFFLE_BYTES)
        shuffle_limit = ShuffleByteLimit(shuffle_bytes)
        writer = SplitWriter(
            self.working_folder.path,
            name,
            shard_tokens=self.data.shard_tokens,
            start=start,
            on_full_shard=lambda shards: self.working_folder.save_full_shards(name, shards),
            unknown_id=tokenizer.unknown_id,
            dtype=tokenizer.dtype,
            padding_id=tokenizer.eos_id if self.data.padded_rows else None,
        )

        try:
            with closing(self.source.documents(name, read_progress)) as documents:
                stream = warn_on_unsafe_cuts(documents, tokenizer, name, read_progress, self.request.display.warn)
                if name == "train":
                    stream = shuffle_documents(
                        stream,
                        buffer_size=self.data.shuffle_documents,
                        seed=self.data.shuffle_seed,
                        byte_limit=shuffle_limit,
                    )
                if self.duplicates is not None:
                    stream = self.duplicates.skip(stream) if name == "train" else self.duplicates.record(stream)
                _skip_to_cursor(stream, start.cursor)
                with closing(self.encoder.encode_in_order(batch_documents(stream))) as batches:
                    complete = self._add_batches(writer, batches, read_progress, start.cursor.offset)
            tokenizer.check_unknown(writer.num_unknown, tokens=writer.num_unpadded)
            record = writer.finish()
        finally:
            writer.abort()

        snapshot = read_progress.snapshot if complete else writer.snapshot
        if self.duplicates is not None and name == "train":
            record["duplicates"] = self.duplicates.count(math.inf if complete else record["documents"])
            self._check_duplicates(record["duplicates"])
        may_be_empty = name == "train" and self.data.is_evaluation_only
        if record["documents"] == 0 and not may_be_empty:
            raise self.source.build_empty_split_error(name)
        if shuffle_limit.first_exceeded_at is not None and shuffle_limit.first_exceeded_at < record["documents"]:
            record["shuffle_bytes"] = shuffle_limit.limit
        source_files = self.source.files(name)
        if source_files is None:
            files = []
        elif self.source.is_mixed:
            files = describe_files(source_files, text_bytes=None if complete else record["text_bytes"])
        else:
            files = [file.to_json() for file in snapshot.files]
        skipped = {file: dict(kinds) for file, kinds in snapshot.skipped.items()}
        return {**record, "complete": complete, "files": files, "skipped": skipped}

    def _check_duplicates(self, duplicates: dict[str, Any]) -> None:
        """Enforce `data.max_duplicates`. An existing cache is exempt, because runs may depend on it."""
        limit = self.source.max_duplicates
        if duplicates["share"] > limit and not exists(Path(self.data.cache_dir) / CACHE_TOKENIZER_FILE):
            self.working_folder.reset()
            raise build_duplicates_error(limit, describe_duplicates(duplicates))

    def _add_batches(
        self, writer: SplitWriter, batches: Iterator[EncodedBatch], read_progress: ReadProgress, offset: int
    ) -> bool:
        """Add batches until the split has the requested number of tokens.

        Args:
            writer: Writes the tokens to shards.
            batches: The tokenized documents.
            read_progress: The reader's progress, for the display.
            offset: Number of tokens of the first document that are already in a full shard.
        Returns:
            True if the corpus ended first.
        """
        min_tokens = self.request.min_tokens[self.name]
        for batch in batches:
            if self.data.padded_rows:
                batch = batch.pad_documents(self.request.context_length)
            if offset:
                if offset >= batch.ends[0]:
                    raise _CorpusChangedError
                batch = batch.drop_tokens(offset)
                offset = 0

            has_enough = False
            if min_tokens is not None:
                missing_tokens = min_tokens - writer.num_tokens
                has_enough = int(batch.ends[-1]) >= missing_tokens
                if has_enough:
                    last_document = int(np.searchsorted(batch.ends, missing_tokens))
                    batch = batch.keep_documents(last_document + 1)

            self.encoder.tokenizer.check_ids(batch.tokens, self.vocab_size)
            writer.add(batch)
            if writer.num_tokens >= UNKNOWN_CHECK_TOKENS:
                self.encoder.tokenizer.check_unknown(writer.num_unknown, tokens=writer.num_unpadded)
            self.request.display.update(
                documents=writer.num_documents,
                tokens=writer.num_tokens,
                fraction=_estimate_progress(writer, read_progress, min_tokens),
            )
            if has_enough:
                return False
        return True


def build_duplicates_error(limit: float, description: str) -> DataError:
    return DataError(
        f"data.max_duplicates={limit:g}: {description}. Remove the copies (such as a file next to its compressed "
        "version). To train on them too, set data.max_duplicates=1, also when you train."
    )


class _CorpusChangedError(Exception):
    """The source no longer yields the documents that the full shards were built from."""


def _skip_to_cursor(documents: Iterator[Document], cursor: Cursor) -> None:
    """Skip the documents that are already in full shards, and check that they are unchanged."""
    position = Cursor()
    for document in itertools.islice(documents, cursor.documents):
        position = position.advance(document)
    if position != replace(cursor, offset=0):
        raise _CorpusChangedError


def _estimate_progress(writer: SplitWriter, read_progress: ReadProgress, min_tokens: int | None) -> float | None:
    """Estimate the completed fraction of a split, relative to `min_tokens` or to the corpus if that ends first."""
    fractions = []
    if min_tokens is not None:
        fractions.append(writer.num_tokens / min_tokens)
    if read_progress.fraction and read_progress.documents:
        # The reader is ahead of the writer, so scale its fraction by the share of its documents that are written.
        fractions.append(writer.num_documents * read_progress.fraction / read_progress.documents)
    return min(1.0, max(fractions)) if fractions else None
