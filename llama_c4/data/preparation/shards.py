"""Write the tokens of a split to shards, so that writing can resume at any shard boundary."""

import hashlib
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from llama_c4.config.errors import DataError
from llama_c4.data.cache import UINT16, TokenDtype, Tokens, count_unknown_tokens
from llama_c4.data.preparation.progress import PreparationDisplay
from llama_c4.data.sources.documents import Document, ReadSnapshot
from llama_c4.runtime.atomic_io import DISK_FULL_ERRNOS, flush_to_disk, move


@dataclass(frozen=True)
class EncodedBatch:
    """Consecutive tokenized documents.

    Attributes:
        tokens: Concatenated documents, each ending with EOS; [n].
        documents: The source documents; empty for a source without documents.
        ends: Position after each document's EOS, [documents].
        start: Position of the first document's first token; negative if part of the document is already in the cache.
    """

    tokens: Tokens
    documents: list[Document]
    ends: NDArray[np.int64]
    start: int = 0

    def keep_documents(self, num_documents: int) -> EncodedBatch:
        """Return a batch with only the first `num_documents` documents."""
        end = int(self.ends[num_documents - 1])
        return replace(
            self,
            tokens=self.tokens[:end],
            documents=self.documents[:num_documents],
            ends=self.ends[:num_documents],
        )

    def pad_documents(self, context_length: int) -> EncodedBatch:
        """Turn each document into a row of T + 1 tokens: at most its first T tokens, then EOS up to the row's end."""
        starts = np.concatenate([[0], self.ends[:-1]])
        eos_positions = self.ends[:, None] - 1
        positions = np.minimum(starts[:, None] + np.arange(context_length + 1), eos_positions)  # [documents, T + 1]
        positions[:, -1:] = eos_positions
        ends = (context_length + 1) * np.arange(1, len(starts) + 1)
        return replace(self, tokens=self.tokens[positions.ravel()], ends=ends)

    def drop_tokens(self, num_tokens: int) -> EncodedBatch:
        """Return a batch without the first `num_tokens` tokens of its first document."""
        return replace(
            self, tokens=self.tokens[num_tokens:], ends=self.ends - num_tokens, start=self.start - num_tokens
        )


@dataclass(frozen=True)
class Cursor:
    """A position in the document stream: the first token that is not in a full shard.

    Attributes:
        documents: Number of complete documents before the position.
        offset: Token offset into the next document.
        text_bytes: UTF-8 bytes of the complete documents.
        text_chain: Hash chain over their texts, which detects a changed corpus.
    """

    documents: int = 0
    offset: int = 0
    text_bytes: int = 0
    text_chain: str = ""

    def advance(self, document: Document) -> Cursor:
        """Return the cursor at the start of the next document, extending the chain with SHA-256(chain, text)."""
        chain = hashlib.sha256(self.text_chain.encode())
        chain.update(document.text)
        return Cursor(
            documents=self.documents + 1,
            text_bytes=self.text_bytes + len(document.text),
            text_chain=chain.hexdigest(),
        )


@dataclass(frozen=True)
class FullShards:
    """The manifest records (file, tokens, sha256) of a split's full shards, and the cursor to resume from."""

    shards: tuple[dict[str, Any], ...] = ()
    cursor: Cursor = field(default_factory=Cursor)

    @property
    def num_tokens(self) -> int:
        return sum(shard["tokens"] for shard in self.shards)

    def to_json(self) -> dict[str, Any]:
        return {"shards": list(self.shards), "cursor": asdict(self.cursor)}

    @classmethod
    def from_manifest_record(cls, record: dict[str, Any], shard_tokens: int) -> FullShards:
        """Extract the full shards from the manifest record of a split, dropping a partial last shard."""
        shards = tuple(shard for shard in record["shards"] if shard["tokens"] == shard_tokens)
        return cls(shards, Cursor(**record["cursor"]))

    @classmethod
    def from_json(cls, record: dict[str, Any]) -> FullShards:
        return cls(tuple(record["shards"]), Cursor(**record["cursor"]))


class SplitWriter:
    """Writes one split as shards of `shard_tokens` little-endian tokens.

    A full shard is named like `train-00007.bin`. The name of a partial last shard includes its length, as in
    `train-00008-123456.bin`, so extending the cache writes a new file and does not affect readers of the partial shard.

    Args:
        folder: Destination of the shards.
        name: `train` or `validation`.
        shard_tokens: Tokens per full shard.
        start: Existing full shards. The first tokens added must start at their cursor.
        on_full_shard: Called with all full shards after each new shard is synced to disk.
        unknown_id: Id of the tokenizer's `<unk>` token, whose occurrences are counted; None if it has none.
        dtype: The type in which the tokens are stored.
        padding_id: The EOS that fills padded rows. Each other token is the input of one target; shards count them.
    """

    def __init__(
        self,
        folder: Path,
        name: str,
        *,
        shard_tokens: int,
        start: FullShards | None = None,
        on_full_shard: Callable[[FullShards], None] = lambda _: None,
        unknown_id: int | None = None,
        dtype: TokenDtype = UINT16,
        padding_id: int | None = None,
    ) -> None:
        start = start or FullShards()
        self._folder = folder
        self._name = name
        self._shard_tokens = shard_tokens
        self._on_full_shard = on_full_shard
        self._unknown_id = unknown_id
        self._dtype = dtype.newbyteorder("<")
        self._padding_id = padding_id
        self._shard_unknown = self._shard_targets = 0
        self._full_shards = start
        self._shard: _OpenShard | None = None
        self._next_document = replace(start.cursor, offset=0)  # the first document that has not been added completely
        self.num_tokens = start.num_tokens
        self.snapshot = ReadSnapshot()

    @property
    def num_documents(self) -> int:
        return self._next_document.documents

    @property
    def num_unknown(self) -> int:
        """Number of unknown tokens written so far."""
        return count_unknown_tokens(self._full_shards.shards) + self._shard_unknown

    @property
    def num_unpadded(self) -> int:
        """Number of tokens written so far, without padding."""
        if self._padding_id is None:
            return self.num_tokens
        num_targets = sum(shard["targets"] for shard in self._full_shards.shards) + self._shard_targets
        return num_targets + self.num_documents  # each document's own EOS is not padding

    def add(self, batch: EncodedBatch) -> None:
        """Append a batch. Its first document may have started in the previous shard (see `Cursor.offset`)."""
        num_written = 0  # tokens of this batch
        num_complete = 0  # documents of this batch whose EOS is written
        while num_written < len(batch.tokens):
            stem = f"{self._name}-{len(self._full_shards.shards):05d}"
            if self._shard is None:
                self._shard = _OpenShard(self._folder / f"{stem}.writing")
            shard = self._shard

            length = min(self._shard_tokens - shard.num_tokens, len(batch.tokens) - num_written)
            tokens = batch.tokens[num_written : num_written + length]
            shard.write(tokens.astype(self._dtype, copy=False))
            if self._unknown_id is not None:
                self._shard_unknown += int(np.count_nonzero(tokens == self._unknown_id))
            if self._padding_id is not None:
                self._shard_targets += int(np.count_nonzero(tokens != self._padding_id))
            num_written += length
            self.num_tokens += length

            new_num_complete = int(np.searchsorted(batch.ends, num_written, side="right"))
            for document in batch.documents[num_complete:new_num_complete]:
                self._next_document = self._next_document.advance(document)
                self.snapshot = document.snapshot
            num_complete = new_num_complete

            if shard.num_tokens == self._shard_tokens:
                document_start = int(batch.ends[num_complete - 1]) if num_complete else batch.start
                cursor = replace(self._next_document, offset=num_written - document_start)
                record = self._close(shard, f"{stem}.bin")
                self._full_shards = FullShards((*self._full_shards.shards, record), cursor)
                self._on_full_shard(self._full_shards)

    def finish(self) -> dict[str, Any]:
        """Close the partial last shard and return the manifest record of the split."""
        shards = list(self._full_shards.shards)
        if self._shard is not None:
            file_name = f"{self._name}-{len(shards):05d}-{self._shard.num_tokens}.bin"
            shards.append(self._close(self._shard, file_name))
        return {
            "tokens": self.num_tokens,
            "documents": self._next_document.documents,
            "text_bytes": self._next_document.text_bytes,
            "shards": shards,
            "cursor": asdict(self._full_shards.cursor),
        }

    def abort(self) -> None:
        """Delete the unfinished shard file, if any. A resumed preparation does not need it."""
        if self._shard is not None:
            self._shard.remove()
            self._shard = None

    def _close(self, shard: _OpenShard, name: str) -> dict[str, Any]:
        record = shard.close(name)
        if self._shard_unknown:
            record["unknown"] = self._shard_unknown
        if self._padding_id is not None:
            record["targets"] = self._shard_targets
        self._shard = None
        self._shard_unknown = self._shard_targets = 0
        return record


def write_tokens(
    folder: Path,
    split: str,
    pieces: Iterable[Tokens],
    *,
    shard_tokens: int,
    min_tokens: int | None,
    display: PreparationDisplay,
    dtype: TokenDtype,
) -> dict[str, Any]:
    """Write tokens to the shards of a split until it has enough. An interrupted split starts over.

    Args:
        folder: Destination of the shards.
        split: `train` or `validation`.
        pieces: Token arrays [n], or sequences [n, T + 1], which are never cut.
        shard_tokens: Tokens per full shard.
        min_tokens: Stop once the split has this many tokens; None writes all pieces.
        display: Shows progress.
        dtype: The type in which the tokens are stored.
    Returns:
        The manifest record of the split.
    """
    display.start(split)
    writer = SplitWriter(folder, split, shard_tokens=shard_tokens, dtype=dtype)
    complete = True
    try:
        for piece in pieces:
            num_rows = len(piece)
            if min_tokens is not None:
                tokens_per_row = piece[0].size if len(piece) else 1
                missing_tokens = min_tokens - writer.num_tokens
                num_rows = -(-missing_tokens // tokens_per_row)  # rounded up
            writer.add(EncodedBatch(piece[:num_rows].reshape(-1), documents=[], ends=np.empty(0, np.int64)))

            fraction = None if min_tokens is None else writer.num_tokens / min_tokens
            display.update(tokens=writer.num_tokens, fraction=fraction)
            if min_tokens is not None and writer.num_tokens >= min_tokens:
                complete = False
                break
        record = writer.finish()
    finally:
        writer.abort()
    return {**record, "text_bytes": None, "cursor": None, "complete": complete, "files": [], "skipped": {}}


class _OpenShard:
    """A shard that is being written to a temporary file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.num_tokens = 0
        self._digest = hashlib.sha256()
        with translate_write_errors(path):
            self.file: BinaryIO = path.open("wb")

    def write(self, tokens: Tokens) -> None:
        data = tokens.tobytes()
        self._digest.update(data)
        self.num_tokens += len(tokens)
        with translate_write_errors(self.path):
            self.file.write(data)

    def close(self, name: str) -> dict[str, Any]:
        """Sync and rename the file, and return its manifest record."""
        with translate_write_errors(self.path):
            try:
                flush_to_disk(self.file)
            finally:
                self.file.close()
            move(self.path, self.path.with_name(name))
        return {"file": name, "tokens": self.num_tokens, "sha256": self._digest.hexdigest()}

    def remove(self) -> None:
        """Close and delete the file."""
        with suppress(OSError):  # on a full disk, the final flush fails, but the file is still closed
            self.file.close()
        self.path.unlink(missing_ok=True)


class DiskFullError(DataError):
    """The disk ran out of space during preparation."""


@contextmanager
def translate_write_errors(path: Path) -> Iterator[None]:
    """Convert an OSError from a write into a DataError with a hint."""
    try:
        yield
    except OSError as error:
        if error.errno in DISK_FULL_ERRNOS:
            raise DiskFullError(
                f"{path}: {os.strerror(error.errno).lower()}. Free some space, or set data.cache_dir to another disk, "
                "and run the same command again."
            ) from error
        raise DataError(
            f"{path} cannot be written ({error.strerror or error}). Choose another data.cache_dir."
        ) from error
