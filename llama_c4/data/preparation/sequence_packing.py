"""Sequence packing as in modded-nanogpt: pack documents into rows that share no tokens.

Documents are appended to a row until it is full. Each document is truncated to the maximum document length and to the
space that remains in the row. The next row starts with the next document, so truncated tokens are dropped. Every row
therefore starts at a document boundary, and the last target of a complete document is the begin token of the next
document.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np

from llama_c4.data.cache import Tokens


def pack(tokens: Tokens, *, begin: int, longest: int, row_tokens: int) -> tuple[Tokens, int]:
    """Pack the documents in a token array into rows.

    Args:
        tokens: [n]. Tokens before the first begin token are skipped.
        begin: Id of the BOS token that starts every document.
        longest: Maximum tokens per document, including the begin token.
        row_tokens: Tokens per row, T + 1 for context length T.
    Returns:
        The full rows, [rows, T + 1], and the index in `tokens` of the first document after those rows.
    """
    starts = np.flatnonzero(tokens == begin)
    lengths = np.minimum(np.diff(starts, append=len(tokens)), longest)
    truncated_documents = np.concatenate(
        [tokens[:0], *(tokens[start : start + length] for start, length in zip(starts, lengths, strict=True))]
    )
    offsets = np.concatenate([[0], np.cumsum(lengths)])  # document starts in `truncated_documents`
    rows, next_document = list[Tokens](), 0
    while offsets[next_document] + row_tokens <= len(truncated_documents):
        rows.append(truncated_documents[offsets[next_document] : offsets[next_document] + row_tokens])
        next_document = int(np.searchsorted(offsets, offsets[next_document] + row_tokens))
    next_start = int(starts[next_document]) if next_document < len(starts) else len(tokens)
    return np.stack(rows) if rows else np.empty((0, row_tokens), tokens.dtype), next_start


def pack_stream(pieces: Iterable[Tokens], *, begin: int, longest: int, row_tokens: int) -> Iterator[Tokens]:
    """Apply `pack` to a token stream that arrives in pieces. The rows do not depend on the piece boundaries."""
    pending: Tokens = np.empty(0, np.uint16)  # concatenation widens it to the type of the pieces
    for piece in pieces:
        pending = np.concatenate([pending, piece])
        rows, next_start = pack(pending, begin=begin, longest=longest, row_tokens=row_tokens)
        pending = pending[next_start:]
        yield rows
