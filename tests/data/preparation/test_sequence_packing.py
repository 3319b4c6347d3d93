"""Packing of documents into rows."""

import numpy as np
import pytest

from llama_c4.data.fixed_set_files import FixedSetSpec, find_segment_ends
from llama_c4.data.preparation.sequence_packing import pack, pack_stream

BEGIN = 9
STREAM = "7 7  9 1 2  9 1 2 3 4 5 6 7  9 1  9 1 2 3  9 1 2 3  9 5  9 6 6  9 1 2 3  9 8 8 8 8 8  9 4"
ROWS = ["9 1 2 9 1 2 3 4 5 9 1", "9 1 2 3 9 1 2 3 9 5 9", "9 1 2 3 9 8 8 8 8 8 9"]
SHAPE = {"begin": BEGIN, "longest": 6, "sequence_tokens": 11}


def numbers(text: str) -> np.ndarray:
    return np.array(text.split(), dtype=np.uint16)


def packed_one_by_one(tokens: list[int], *, begin: int, longest: int, sequence_tokens: int) -> list[list[int]]:
    """Pack documents one at a time, following the rules literally."""
    starts = [i for i, token in enumerate(tokens) if token == begin]
    documents = [tokens[a:b] for a, b in zip(starts, [*starts[1:], len(tokens)], strict=True)]
    rows, row = [], []
    for document in documents:
        row += document[:longest][: sequence_tokens - len(row)]
        if len(row) == sequence_tokens:
            rows, row = [*rows, row], []
    return rows


def test_documents_are_truncated_to_the_length_limit_and_row_space() -> None:
    rows, rest = pack(numbers(STREAM), **SHAPE)
    assert rows.tolist() == [numbers(row).tolist() for row in ROWS]
    assert numbers(STREAM)[rest:].tolist() == []
    spec = FixedSetSpec(
        num_rows=len(rows), context_length=rows.shape[1] - 1, document_end=None, document_begin=BEGIN, segment_cap=4
    )
    ends = find_segment_ends(rows[:, :-1], spec)
    assert [row.tolist() for row in ends] == [[3, 7, 9, 10], [4, 8, 10], [4, 8, 10]]


@pytest.mark.parametrize("seed", range(20))
def test_packing_matches_the_reference_for_any_chunking(seed: int) -> None:
    random = np.random.default_rng(seed)
    tokens = random.choice(10, size=500, p=[0.1] * 10).astype(np.uint16)
    shape = {"begin": BEGIN, "longest": int(random.integers(1, 15)), "sequence_tokens": int(random.integers(2, 40))}
    expected = packed_one_by_one(tokens.tolist(), **shape)
    assert pack(tokens, **shape)[0].tolist() == expected
    pieces = np.split(tokens, np.sort(random.integers(0, 500, size=7)))
    assert np.concatenate(list(pack_stream(pieces, **shape))).tolist() == expected
