"""Select the text that a tokenizer is trained on, in pieces that bound the trainer's memory.

The BPE trainer needs memory in proportion to its longest input and to the total length of the distinct words.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterator
from contextlib import closing

from llama_c4.data.sources.documents import Document
from llama_c4.data.sources.utf8 import decode_chunks
from llama_c4.data.tokenization.text_pieces import WHITESPACE, split_at_boundaries

SAMPLE_BYTES = 100_000_000
LONG_DOCUMENT_BYTES = 1 << 23
"""Documents up to this size are always used in full."""
DISTINCT_WORD_BYTES = 6_000_000
"""Maximum total bytes of distinct words from long documents. In text without spaces, nearly every word is distinct."""

_PIECE_LENGTH = 1 << 14
# The byte-level pre-tokenizer splits here too, so these cuts do not change the word counts.
_BOUNDARY_PATTERN = re.compile(f"[^{WHITESPACE}](?=[{WHITESPACE}])")
# Approximates the pre-tokenizer's words. BPE training is quadratic in word length, so the length is capped.
_MAX_WORD_LENGTH = 1024
_WORD_PATTERN = re.compile(
    "|".join(f"{kind}{{1,{_MAX_WORD_LENGTH}}}" for kind in (r" ?[^\W\d]", r" ?\d", r" ?[^\w\s]", r"\s"))
)


def sample_texts(documents: Generator[Document, None, None]) -> Generator[str, None, None]:
    """Yield the start of a corpus in pieces. Then close `documents`, to free memory before BPE learns its merges."""
    remaining_bytes, words, word_bytes = SAMPLE_BYTES, set[str](), 0
    with closing(documents):
        for text, _ in documents:
            for piece in split_at_boundaries(decode_chunks(text), _BOUNDARY_PATTERN, _PIECE_LENGTH):
                if len(text) <= LONG_DOCUMENT_BYTES:
                    remaining_bytes -= len(piece.encode())
                    yield piece
                    continue
                for part, part_words in _split_long_words(piece):
                    yield part
                    remaining_bytes -= len(part.encode())
                    word_bytes += sum(len(word.encode()) for word in part_words - words)
                    words |= part_words
                    if remaining_bytes <= 0 or word_bytes >= DISTINCT_WORD_BYTES:
                        return
            if remaining_bytes <= 0:
                return


def _split_long_words(piece: str) -> Iterator[tuple[str, set[str]]]:
    """Yield (piece, its distinct words). If a word reaches the length cap, yield each word as a separate piece."""
    words = _WORD_PATTERN.findall(piece)
    if max(map(len, words), default=0) < _MAX_WORD_LENGTH:
        yield piece, set(words)
    else:
        yield from ((word, {word}) for word in words)
