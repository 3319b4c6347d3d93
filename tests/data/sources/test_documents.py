"""The shuffle buffer and the read snapshots of documents."""

import math
from collections import Counter
from collections.abc import Iterator

import pytest

from llama_c4.data.sources.documents import Document, ReadSnapshot, ShuffleByteLimit, SourceFile, shuffle_documents


def numbered(count: int) -> Iterator[Document]:
    """Yield documents 0, 1, …, where the snapshot of document n has n skipped rows."""
    seen = ReadSnapshot()
    for number in range(count):
        yield Document(str(number).encode(), seen)
        seen = seen.with_skipped_row("f", "null_text")


def shuffled(count: int, *, buffer_size: int, seed: int = 42) -> list[int]:
    return [int(document.text) for document in shuffle_documents(numbered(count), buffer_size=buffer_size, seed=seed)]


@pytest.mark.parametrize(("count", "buffer_size"), [(0, 5), (3, 5), (5, 5), (2500, 5), (2500, 1000), (50, 1)])
def test_a_shuffle_gives_every_document_once(count: int, buffer_size: int) -> None:
    assert Counter(shuffled(count, buffer_size=buffer_size)) == Counter(range(count))


def test_a_buffer_of_zero_or_one_keeps_the_order() -> None:
    assert shuffled(30, buffer_size=0) == shuffled(30, buffer_size=1) == list(range(30))


def test_order_depends_only_on_the_seed() -> None:
    assert shuffled(500, buffer_size=50) == shuffled(500, buffer_size=50)
    assert shuffled(500, buffer_size=50) != shuffled(500, buffer_size=50, seed=43)


def test_longer_corpus_has_the_same_shuffled_prefix() -> None:
    assert shuffled(500, buffer_size=50)[:450] == shuffled(900, buffer_size=50)[:450]


def test_document_moves_forward_by_at_most_the_buffer_size() -> None:
    order = shuffled(1000, buffer_size=10)
    assert all(number <= position + 10 for position, number in enumerate(order))


def test_shuffled_document_carries_the_latest_snapshot() -> None:
    documents = list(shuffle_documents(numbered(30), buffer_size=10, seed=1))
    skipped = [document.snapshot.skipped.get("f", {}).get("null_text", 0) for document in documents]
    assert skipped == [*range(10, 30), *[29] * 10]


def sized(count: int) -> Iterator[Document]:
    """Yield documents of 10 to 90 bytes that start with their index."""
    for number in range(count):
        yield Document(f"{number}".ljust(10 + number * 7 % 81).encode(), ReadSnapshot())


@pytest.mark.slow
def test_byte_limit_bounds_the_buffer_and_loses_no_document() -> None:
    read: list[int] = []

    def counted() -> Iterator[Document]:
        for document in sized(2000):
            read.append(len(document.text))
            yield document

    yielded, bound = list[bytes](), ShuffleByteLimit(limit=1000)
    for document in shuffle_documents(counted(), buffer_size=100, seed=1, byte_limit=bound):
        assert sum(read) - sum(map(len, yielded)) <= 1000 + 90 + len(document.text)
        yielded.append(document.text)
    assert sorted(yielded) == sorted(document.text for document in sized(2000))
    assert yielded != [document.text for document in sized(2000)]


def test_byte_limit_changes_nothing_until_it_is_exceeded() -> None:
    def order(bound: ShuffleByteLimit) -> list[bytes]:
        return [document.text for document in shuffle_documents(sized(500), buffer_size=20, seed=1, byte_limit=bound)]

    free, loose, tight = ShuffleByteLimit(math.inf), ShuffleByteLimit(20 * 90), ShuffleByteLimit(1150)
    plain = order(free)
    assert order(loose) == plain
    assert loose.first_exceeded_at is None
    bounded = order(tight)
    assert tight.first_exceeded_at is not None and 0 < tight.first_exceeded_at < 500
    assert bounded[: tight.first_exceeded_at] == plain[: tight.first_exceeded_at]
    assert bounded != plain


def test_snapshots_are_immutable() -> None:
    first = ReadSnapshot().with_opened_file(SourceFile("a", 10))
    later = (
        first.with_skipped_row("a", "null_text")
        .with_finished_file("00")
        .with_opened_file(SourceFile("b", 20))
        .with_skipped_row("a", "null_text")
    )
    assert (first.files, first.skipped) == ((SourceFile("a", 10),), {})
    assert later.files == (SourceFile("a", 10, "00"), SourceFile("b", 20))
    assert later.skipped == {"a": {"null_text": 2}}
