"""Documents on their way to the tokenizer: what a source hands out, what it had read by then, the shuffle buffer."""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np

from llama_c4.data.sources.json_rows import SkippedRow, SkippedRows, text_of_row

SHUFFLE_BYTES = 1 << 30
"""Text that the shuffle buffer holds at most; C4's usual 100,000 documents are a quarter of it."""
_TOO_MANY = 100
"""Skipped rows beyond their allowed part that end the reading of a file before its end."""


@dataclass(frozen=True)
class SourceFile:
    """A file that documents come from.

    Attributes:
        sha256: Of its bytes on disk; None until it was read to its end.
        path: Where it lies, if it is still to be read.
    """

    name: str
    num_bytes: int
    sha256: str | None = None
    path: Path | None = None


@dataclass(frozen=True)
class Seen:
    """What a source had read when it handed out a document: files, and the rows it had to skip.

    A new `Seen` is made only when a file begins or ends or a row is skipped; documents share it. So the manifest of a
    preparation that stops early can say what the documents in the cache took, however far the reader was ahead.

    Attributes:
        skipped: File → kind → rows without a usable text.
    """

    skipped: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    _log: list[SourceFile] = field(default_factory=list)  # of the reader: shared, for there may be 100,000 files
    _opened: int = 0
    _finished: int = 0

    @property
    def files(self) -> tuple[SourceFile, ...]:
        """The files that were opened."""
        unfinished = (replace(file, sha256=None) for file in self._log[self._finished : self._opened])
        return (*self._log[: self._finished], *unfinished)

    def skip(self, file: str, kind: str) -> Seen:
        """With one more skipped row of this file and kind."""
        kinds = dict(self.skipped.get(file, {}))
        kinds[kind] = kinds.get(kind, 0) + 1
        return replace(self, skipped={**self.skipped, file: kinds})

    def begin(self, file: SourceFile) -> Seen:
        """With one more file, opened just now."""
        self._log.append(file)
        return replace(self, _opened=self._opened + 1)

    def finish(self, sha256: str) -> Seen:
        """With the newest file read to its end."""
        self._log[-1] = replace(self._log[-1], sha256=sha256)
        return replace(self, _finished=self._opened)


class Document(NamedTuple):
    """One text, UTF-8, and what had been read by then.

    Bytes, not str: a str with one curly quote takes two bytes a character, and the shuffle buffer holds many.
    """

    text: bytes
    seen: Seen


class Reading:
    """How far a source has come, for whoever iterates over its documents.

    Args:
        max_skipped: Part of the rows of a file that may have no usable text.
    Attributes:
        seen: Files and skipped rows so far; final once the documents are exhausted.
        documents: Documents handed out so far.
        fraction: Part of the source that was read, in [0, 1]; None where nobody knows.
    """

    def __init__(self, max_skipped: float = 1.0) -> None:
        self.seen = Seen()
        self.documents = 0
        self.fraction: float | None = None
        self._max_skipped = max_skipped
        self._tally = SkippedRows()

    def take(self, text: bytes) -> Document:
        """One more document."""
        self.documents += 1
        self._tally.rows += 1
        return Document(text, self.seen)

    def skip(self, file: str, row: SkippedRow) -> None:
        """One more row without a usable text; DataError once they are far too many."""
        self.seen = self.seen.skip(file, row.kind)
        self._tally.add(row)
        if self._tally.number > _TOO_MANY + self._max_skipped * self._tally.rows:
            self._tally.refuse(file, self._max_skipped)

    def end_file(self, file: str) -> None:
        """The rows of a file, or of the part of it that is wanted, have ended; DataError if too many were skipped."""
        if self._tally.number > self._max_skipped * self._tally.rows:
            self._tally.refuse(file, self._max_skipped)
        self._tally = SkippedRows()


class DocumentSource(Protocol):
    """A corpus of text with a `train` and a `validation` split."""

    def settings(self) -> dict[str, object]:
        """What identifies the corpus, as plain values for the manifest; files are listed apart."""
        ...

    def files(self, split: str) -> list[SourceFile] | None:
        """The files of a split in reading order; None where the source has none of its own."""
        ...

    def documents(self, split: str, reading: Reading) -> Generator[Document, None, None]:
        """The documents of a split in order; keeps `reading` up to date. Close the generator to stop early."""
        ...


def documents_of_rows(
    rows: Iterable[Mapping[str, object]], split: str, reading: Reading, *, text_field: str = "text"
) -> Iterator[Document]:
    """The documents of parsed rows; those without a usable text are skipped and counted."""
    for row in rows:
        try:
            text = text_of_row(row, text_field)
        except SkippedRow as skipped:
            reading.skip(split, skipped)
            continue
        yield reading.take(text)
    reading.end_file(split)


def part_of(documents: Iterator[Document], split: str, reading: Reading, *, holdout_every: int) -> Iterator[Document]:
    """The documents of one split, of a corpus in which the first of every `holdout_every` is validation text."""
    for number, document in enumerate(documents):
        if (number % holdout_every == 0) == (split == "validation"):
            yield document
        else:
            reading.documents -= 1


@dataclass
class ByteBound:
    """How much text a shuffle buffer holds at most.

    Attributes:
        limit: In bytes.
        unless_before: Documents of a cache that knows no bound: if it mattered among them, they were made without it,
            and so is what follows.
        acted_after: Documents that had been handed out when it first mattered; None if it never did.
    """

    limit: float = SHUFFLE_BYTES
    unless_before: int = 0
    acted_after: int | None = None

    def is_broken(self, held: int, given: int) -> bool:
        """Whether a buffer that holds so many bytes, and has given so many documents, must give more."""
        if held > self.limit and self.acted_after is None:
            if given < self.unless_before:
                self.limit = math.inf
            else:
                self.acted_after = given
        return held > self.limit


def shuffle_documents(
    documents: Iterator[Document], *, buffer_size: int, seed: int, bound: ByteBound | None = None
) -> Iterator[Document]:
    """Shuffle a stream with a buffer of `buffer_size` documents; 0 keeps the order.

    Once the buffer is full, every new document takes the place of a random one, which is handed out; at the end the
    rest follows in random order. While the buffer holds more bytes than its bound, random ones are handed out too.
    Depends on the order of the stream, the seed and the bound alone. What a document hands on as `seen` is the newest
    state of the reader: all that was read for the documents up to it.
    """
    if buffer_size == 0:
        yield from documents
        return
    random = np.random.default_rng(np.random.SeedSequence([seed, 2]))
    bound = bound or ByteBound()
    buffer: list[bytes] = []
    places: list[int] = []
    seen = Seen()
    held = given = 0
    for text, seen in documents:
        held += len(text)
        if len(buffer) < buffer_size:
            buffer.append(text)
        else:
            if not places:
                places = random.integers(buffer_size, size=1024).tolist()
            place = places.pop()
            yield Document(buffer[place], seen)
            held, given = held - len(buffer[place]), given + 1
            buffer[place] = text
        while len(buffer) > 1 and bound.is_broken(held, given):
            place = int(random.integers(len(buffer)))
            yield Document(buffer[place], seen)
            held, given = held - len(buffer[place]), given + 1
            buffer[place] = buffer[-1]
            buffer.pop()
    for place in random.permutation(len(buffer)).tolist():
        yield Document(buffer[place], seen)
