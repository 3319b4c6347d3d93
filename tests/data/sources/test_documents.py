"""The shuffle buffer, and what documents know of the reader."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator

import pytest

from llama_c4.data.sources.documents import ByteBound, Document, Seen, SourceFile, shuffle_documents


def numbered(count: int) -> Iterator[Document]:
    """Documents 0, 1, …; each has seen as many skipped rows as its number."""
    seen = Seen()
    for number in range(count):
        yield Document(str(number).encode(), seen)
        seen = seen.skip("f", "null_text")


def shuffled(count: int, *, buffer_size: int, seed: int = 42) -> list[int]:
    return [int(document.text) for document in shuffle_documents(numbered(count), buffer_size=buffer_size, seed=seed)]


@pytest.mark.parametrize(("count", "buffer_size"), [(0, 5), (3, 5), (5, 5), (2500, 5), (2500, 1000), (50, 1)])
def test_a_shuffle_gives_every_document_once(count: int, buffer_size: int) -> None:
    assert Counter(shuffled(count, buffer_size=buffer_size)) == Counter(range(count))


def test_a_buffer_of_zero_or_one_keeps_the_order() -> None:
    assert shuffled(30, buffer_size=0) == shuffled(30, buffer_size=1) == list(range(30))


def test_the_order_depends_on_the_seed_and_nothing_else() -> None:
    assert shuffled(500, buffer_size=50) == shuffled(500, buffer_size=50)
    assert shuffled(500, buffer_size=50) != shuffled(500, buffer_size=50, seed=43)


def test_a_longer_corpus_begins_as_the_shorter_one_until_that_ends() -> None:
    assert shuffled(500, buffer_size=50)[:450] == shuffled(900, buffer_size=50)[:450]


def test_a_document_travels_far_only_backwards() -> None:
    order = shuffled(1000, buffer_size=10)
    assert all(number <= place + 10 for place, number in enumerate(order))


def test_a_shuffled_document_has_seen_what_was_read_before_it_was_handed_out() -> None:
    documents = list(shuffle_documents(numbered(30), buffer_size=10, seed=1))
    skipped = [document.seen.skipped.get("f", {}).get("null_text", 0) for document in documents]
    assert skipped == [*range(10, 30), *[29] * 10]


def sized(count: int) -> Iterator[Document]:
    """Documents of 10 to 90 bytes that begin with their number."""
    for number in range(count):
        yield Document(f"{number}".ljust(10 + number * 7 % 81).encode(), Seen())


def test_a_buffer_holds_no_more_than_its_bytes_and_gives_every_document_once() -> None:
    read: list[int] = []

    def counted() -> Iterator[Document]:
        for document in sized(2000):
            read.append(len(document.text))
            yield document

    given, bound = list[bytes](), ByteBound(limit=1000)
    for document in shuffle_documents(counted(), buffer_size=100, seed=1, bound=bound):
        assert sum(read) - sum(map(len, given)) <= 1000 + 90 + len(document.text)
        given.append(document.text)
    assert sorted(given) == sorted(document.text for document in sized(2000))
    assert given != [document.text for document in sized(2000)]


def test_the_bound_changes_nothing_before_it_matters() -> None:
    def order(bound: ByteBound) -> list[bytes]:
        return [document.text for document in shuffle_documents(sized(500), buffer_size=20, seed=1, bound=bound)]

    free, loose, tight = ByteBound(math.inf), ByteBound(20 * 90), ByteBound(1150)
    plain = order(free)
    assert order(loose) == plain
    assert loose.acted_after is None
    bounded = order(tight)
    assert tight.acted_after is not None and 0 < tight.acted_after < 500
    assert bounded[: tight.acted_after] == plain[: tight.acted_after]
    assert bounded != plain
    assert order(ByteBound(1150, unless_before=tight.acted_after)) == bounded
    assert order(ByteBound(1150, unless_before=tight.acted_after + 1)) == plain


def test_what_was_seen_is_never_changed_behind_a_document() -> None:
    first = Seen().begin(SourceFile("a", 10))
    later = first.skip("a", "null_text").finish("00").begin(SourceFile("b", 20)).skip("a", "null_text")
    assert (first.files, first.skipped) == ((SourceFile("a", 10),), {})
    assert later.files == (SourceFile("a", 10, "00"), SourceFile("b", 20))
    assert later.skipped == {"a": {"null_text": 2}}
