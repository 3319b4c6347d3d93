"""The document source interface, read progress, and the shuffle buffer."""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np

from llama_c4.data.sources.json_rows import SkippedRow, SkippedRows, text_of_row

SHUFFLE_BYTES = 1 << 30
"""Maximum bytes of text in the shuffle buffer. The default 100,000 C4 documents use about a quarter."""
_SKIPPED_ROWS_SLACK = 100
"""A file is rejected before its end once it has this many more skipped rows than `data.max_skipped` allows."""


@dataclass(frozen=True)
class SourceFile:
    """A file that documents are read from.

    Attributes:
        sha256: Hash of the bytes on disk; None until the file is read to its end.
        path: Location of the file, if it has yet to be read.
    """

    name: str
    num_bytes: int
    sha256: str | None = None
    path: Path | None = None


@dataclass(frozen=True)
class Seen:
    """The files that a source had opened and the rows it had skipped when it yielded a document.

    Documents share a snapshot until a file starts or ends or a row is skipped. When preparation stops early, the
    manifest
    can therefore list exactly the input of the cached documents, however far the reader was ahead.

    Attributes:
        skipped: File → reason → number of rows without usable text.
    """

    skipped: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    _files: list[SourceFile] = field(default_factory=list)  # shared by snapshots: there may be 100,000 files
    _num_opened: int = 0
    _num_finished: int = 0

    @property
    def files(self) -> tuple[SourceFile, ...]:
        """The files that were opened."""
        unfinished = (replace(file, sha256=None) for file in self._files[self._num_finished : self._num_opened])
        return (*self._files[: self._num_finished], *unfinished)

    def skip(self, file: str, kind: str) -> Seen:
        """Return a snapshot with one more skipped row of this file and kind."""
        kinds = dict(self.skipped.get(file, {}))
        kinds[kind] = kinds.get(kind, 0) + 1
        return replace(self, skipped={**self.skipped, file: kinds})

    def begin(self, file: SourceFile) -> Seen:
        """Return a snapshot with a newly opened file."""
        self._files.append(file)
        return replace(self, _num_opened=self._num_opened + 1)

    def finish(self, sha256: str) -> Seen:
        """Return a snapshot in which the latest file has been read to its end."""
        self._files[-1] = replace(self._files[-1], sha256=sha256)
        return replace(self, _num_finished=self._num_opened)


class Document(NamedTuple):
    """A UTF-8 text and the reader's snapshot at that point.

    The text is bytes because a single curly quote doubles the size of a str, and the shuffle buffer holds many texts.
    """

    text: bytes
    seen: Seen


class Reading:
    """The progress of a source, which it updates while yielding documents.

    Args:
        max_skipped: Maximum fraction of a file's rows without usable text.
    Attributes:
        seen: Files and skipped rows so far; final once the documents are exhausted.
        documents: Number of documents yielded so far.
        fraction: Fraction of the source that was read, in [0, 1]; None if unknown.
    """

    def __init__(self, max_skipped: float = 1.0) -> None:
        self.seen = Seen()
        self.documents = 0
        self.fraction: float | None = None
        self._max_skipped = max_skipped
        self._tally = SkippedRows()

    def take(self, text: bytes) -> Document:
        """Count a text and return it as a document."""
        self.documents += 1
        self._tally.rows += 1
        return Document(text, self.seen)

    def skip(self, file: str, row: SkippedRow) -> None:
        """Count a row without usable text. Raises DataError once the file is far over the limit."""
        self.seen = self.seen.skip(file, row.kind)
        self._tally.add(row)
        if self._tally.number > _SKIPPED_ROWS_SLACK + self._max_skipped * self._tally.rows:
            self._tally.refuse(file, self._max_skipped)

    def end_file(self, file: str) -> None:
        """Finish the row count of a file. Raises DataError if too many of its rows were skipped."""
        if self._tally.number > self._max_skipped * self._tally.rows:
            self._tally.refuse(file, self._max_skipped)
        self._tally = SkippedRows()


class DocumentSource(Protocol):
    """A corpus of text with a `train` and a `validation` split."""

    def settings(self) -> dict[str, object]:
        """Return the plain values that identify the corpus in the manifest. Files are listed separately."""
        ...

    def files(self, split: str) -> list[SourceFile] | None:
        """List the files of a split in reading order; None if the source is not based on local files."""
        ...

    def documents(self, split: str, reading: Reading) -> Generator[Document, None, None]:
        """Yield the documents of a split in order, updating `reading`. Close the generator to stop early."""
        ...


def documents_of_rows(
    rows: Iterable[Mapping[str, object]], split: str, reading: Reading, *, text_field: str = "text"
) -> Iterator[Document]:
    """Yield the documents in parsed rows, skipping and counting rows without usable text."""
    for row in rows:
        try:
            text = text_of_row(row, text_field)
        except SkippedRow as skipped:
            reading.skip(split, skipped)
            continue
        yield reading.take(text)
    reading.end_file(split)


def part_of(documents: Iterator[Document], split: str, reading: Reading, *, holdout_every: int) -> Iterator[Document]:
    """Yield the documents of one split, where validation gets the first of every `holdout_every` documents."""
    for index, document in enumerate(documents):
        if (index % holdout_every == 0) == (split == "validation"):
            yield document
        else:
            reading.documents -= 1


@dataclass
class ByteBound:
    """The byte limit of a shuffle buffer.

    Attributes:
        limit: In bytes.
        unless_before: Number of documents in an existing cache that records no limit. If the limit is exceeded among
            them, the cache was built without a limit, so the limit is dropped.
        acted_after: Number of documents yielded when the limit was first exceeded; None if it never was.
    """

    limit: float = SHUFFLE_BYTES
    unless_before: int = 0
    acted_after: int | None = None

    def is_broken(self, buffered_bytes: int, num_yielded: int) -> bool:
        """Check whether the buffer must release a document, and record the first time that it must."""
        if buffered_bytes > self.limit and self.acted_after is None:
            if num_yielded < self.unless_before:
                self.limit = math.inf
            else:
                self.acted_after = num_yielded
        return buffered_bytes > self.limit


def shuffle_documents(
    documents: Iterator[Document], *, buffer_size: int, seed: int, bound: ByteBound | None = None
) -> Iterator[Document]:
    """Shuffle a stream with a buffer of `buffer_size` documents; 0 keeps the order.

    Once the buffer is full, each new document replaces a random document, which is yielded. Random documents are also
    yielded while the buffer exceeds its byte limit, and the remainder is yielded in random order. The result depends
    only
    on the input order, the seed and the limit. Each yielded document carries the reader's latest snapshot, which covers
    all
    input consumed so far.
    """
    if buffer_size == 0:
        yield from documents
        return
    rng = np.random.default_rng(np.random.SeedSequence([seed, 2]))
    bound = bound or ByteBound()
    buffer: list[bytes] = []
    indices: list[int] = []
    snapshot = Seen()
    buffered_bytes = num_yielded = 0
    for text, snapshot in documents:
        buffered_bytes += len(text)
        if len(buffer) < buffer_size:
            buffer.append(text)
        else:
            if not indices:
                indices = rng.integers(buffer_size, size=1024).tolist()
            index = indices.pop()
            yield Document(buffer[index], snapshot)
            buffered_bytes, num_yielded = buffered_bytes - len(buffer[index]), num_yielded + 1
            buffer[index] = text
        while len(buffer) > 1 and bound.is_broken(buffered_bytes, num_yielded):
            index = int(rng.integers(len(buffer)))
            yield Document(buffer[index], snapshot)
            buffered_bytes, num_yielded = buffered_bytes - len(buffer[index]), num_yielded + 1
            buffer[index] = buffer[-1]
            buffer.pop()
    for index in rng.permutation(len(buffer)).tolist():
        yield Document(buffer[index], snapshot)
