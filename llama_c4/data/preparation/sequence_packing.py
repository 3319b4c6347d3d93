"""Packing of documents into rows that share no token, as the GPT-2 speedrun packs them.

A row takes document after document, each cut to the longest length and to the room that is left, until it is full. The
next row goes on with the next document: what was cut off is never seen. So a row begins with a document, and the last
target behind a document that ends there is the begin of the next one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np

from llama_c4.data.cache import Tokens


def pack(tokens: Tokens, *, begin: int, longest: int, row_tokens: int) -> tuple[Tokens, int]:
    """Pack the documents of a piece of text.

    Args:
        tokens: uint16 [n]; what lies before the first begin is skipped.
        begin: The token with which every document begins.
        longest: Tokens that are taken of a document at most, the begin included.
        row_tokens: T + 1.
    Returns:
        The full rows, uint16 [rows, T + 1], and where in `tokens` the first document behind them begins.
    """
    starts = np.flatnonzero(tokens == begin)
    taken = np.minimum(np.diff(starts, append=len(tokens)), longest)
    kept = np.concatenate([tokens[:0], *(tokens[s : s + n] for s, n in zip(starts, taken, strict=True))])
    places = np.concatenate([[0], np.cumsum(taken)])  # of the documents in `kept`
    rows, first = list[Tokens](), 0
    while places[first] + row_tokens <= len(kept):
        rows.append(kept[places[first] : places[first] + row_tokens])
        first = int(np.searchsorted(places, places[first] + row_tokens))
    rest = int(starts[first]) if first < len(starts) else len(tokens)
    return np.stack(rows) if rows else np.empty((0, row_tokens), np.uint16), rest


def pack_stream(pieces: Iterable[Tokens], *, begin: int, longest: int, row_tokens: int) -> Iterator[Tokens]:
    """Pack a text that comes in pieces, cut anywhere, as if it were one."""
    held = np.empty(0, np.uint16)
    for piece in pieces:
        held = np.concatenate([held, piece])
        rows, rest = pack(held, begin=begin, longest=longest, row_tokens=row_tokens)
        held = held[rest:]
        yield rows
