"""Documents to token ids: word by word where that is exact, else through the library `tokenizers`."""

from __future__ import annotations

import io
import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import tokenizers
from numpy.typing import NDArray
from tokenizers import normalizers

from llama_c4.config.errors import DataError
from llama_c4.data.cache import Tokens
from llama_c4.data.sources.utf8 import decode_chunks
from llama_c4.data.tokenization.text_pieces import MAX_PIECE_LENGTH, PIECE_LENGTH, ForcedPiece, border_of, cut
from llama_c4.data.tokenization.tokenizer_json import MAX_VOCAB_SIZE, Settings, unreadable
from llama_c4.data.tokenization.word_encoder import WordEncoder, WordRule, word_rule

AMBIGUOUS = "a document could forge its own end: choose another data.eos_token or tokenizer"


@dataclass(frozen=True)
class EncoderSettings:
    """What it takes to encode documents, in a form that is quick to send to another process and to start from.

    Attributes:
        texts: The tokenizer.json for whole texts.
        border: What matches a character behind which a text may be cut; None where no place is known.
        words: The tokenizer.json for single words; None where they are not encoded singly.
        rule: How texts are cut into words.
        vocab_size, eos_id, eos_token, name: As of the tokenizer.
    """

    texts: str
    border: re.Pattern[str] | None
    words: str | None
    rule: WordRule | None
    vocab_size: int
    eos_id: int
    eos_token: str
    name: str

    @classmethod
    def of(cls, settings: Settings, *, vocab_size: int, eos_id: int, eos_token: str, name: str) -> EncoderSettings:
        """From what `tokenizer_json.for_texts` gives."""
        rule = word_rule(settings)
        return cls(
            texts=json.dumps(settings),
            border=border_of(settings),
            words=None if rule is None else json.dumps(rule.of_words(settings)),
            rule=rule,
            vocab_size=vocab_size,
            eos_id=eos_id,
            eos_token=eos_token,
            name=name,
        )


class DocumentEncoder:
    """Encodes documents: no special tokens, and one EOS after each. Text that spells a special token is text."""

    def __init__(self, settings: EncoderSettings) -> None:
        self._settings = settings
        self._words: WordEncoder | None = None
        if settings.rule is None or settings.words is None:
            _ = self._library  # a file that cannot be used is refused now
        else:
            library = self._open(settings.words)
            self._words = WordEncoder(
                settings.rule,
                lambda words: self._encode(library, [words], is_pretokenized=True)[0],
                compose=normalizers.NFC().normalize_str,
            )

    def encode(self, texts: Sequence[bytes]) -> tuple[Tokens, NDArray[np.int64]]:
        """Encode documents, each followed by EOS.

        Args:
            texts: Documents in UTF-8; an empty one gives a lone EOS.
        Returns:
            All tokens, uint16 [n], and the position after every document's EOS, [len(texts)].
        Raises:
            DataError: An id that is not below V, or an EOS inside a document.
        """
        short = iter(self.ids([text.decode() for text in texts if len(text) <= PIECE_LENGTH]))
        settings, buffer, ends = self._settings, io.BytesIO(), list[int]()
        eos = np.uint16(settings.eos_id).tobytes()
        for text in texts:
            if len(text) <= PIECE_LENGTH:
                buffer.write(next(short))
            else:
                pieces, encode = self._cut_document(text)
                buffer.writelines(encode([piece])[0] for piece in pieces)
            buffer.write(eos)
            ends.append(buffer.tell() // 2)
        tokens = np.frombuffer(buffer.getvalue(), np.uint16)
        if tokens.size and int(tokens.max()) >= settings.vocab_size:
            raise DataError(
                f"data.tokenizer={settings.name}: gave id {tokens.max()}, beyond its {settings.vocab_size} entries"
            )
        parts = np.array_split(tokens, 1 + len(tokens) // MAX_PIECE_LENGTH)  # bounds the size of the mask
        if sum(np.count_nonzero(part == settings.eos_id) for part in parts) != len(texts):
            raise DataError(
                f"data.tokenizer={settings.name}: gave {settings.eos_token!r} inside a document; {AMBIGUOUS}"
            )
        return tokens, np.array(ends, np.int64)

    def ids(self, texts: Sequence[str]) -> list[bytes]:
        """The ids of every text, as uint16 bytes."""
        words = self._words
        if words is None:
            return self._whole(texts)
        odd = {index: text for index, text in enumerate(texts) if not words.covers([text])}
        if not odd:
            return words.encode(texts)
        ids = words.encode(["" if index in odd else text for index, text in enumerate(texts)])
        for index, whole in zip(odd, self._whole(list(odd.values())), strict=True):
            ids[index] = whole
        return ids

    def needs_forced_cuts(self, text: bytes) -> bool:
        """Check whether a document has a run without a border that is too long to encode at once."""
        return any(isinstance(piece, ForcedPiece) for piece in self._cut_document(text)[0])

    def _cut_document(self, text: bytes) -> tuple[Iterator[str], Callable[[list[str]], list[bytes]]]:
        """Return the pieces of a long document, decoded lazily, and the function that encodes them."""
        if self._words is not None and self._words.covers(decode_chunks(text)):
            return self._words.pieces(decode_chunks(text)), self._words.encode_pieces
        return cut(decode_chunks(text), self._settings.border, PIECE_LENGTH), self._by_library

    def _whole(self, texts: Sequence[str]) -> list[bytes]:
        """Through the library, which takes some 125 times the size of what it is given at once."""
        if all(len(text) <= PIECE_LENGTH for text in texts):
            return self._by_library(texts)
        return [b"".join(ids for piece in self._pieces(text) for ids in self._by_library([piece])) for text in texts]

    def _pieces(self, text: str) -> Iterator[str]:
        return cut([text], self._settings.border, PIECE_LENGTH)

    def _by_library(self, texts: Sequence[str]) -> list[bytes]:
        return [_as_uint16(np.array(ids, np.uint32)).tobytes() for ids in self._encode(self._library, texts)]

    def _encode(self, library: tokenizers.Tokenizer, texts: Sequence[Any], **options: bool) -> list[list[int]]:
        try:
            with _single_threaded():
                encodings = library.encode_batch_fast(texts, add_special_tokens=False, **options)
        except Exception as error:  # the library raises bare Exception
            raise DataError(
                f"data.tokenizer={self._settings.name}: cannot encode a text ({error}); name another tokenizer"
            ) from None
        return [encoding.ids for encoding in encodings]

    @cached_property
    def _library(self) -> tokenizers.Tokenizer:
        return self._open(self._settings.texts)

    def _open(self, content: str) -> tokenizers.Tokenizer:
        try:
            library = tokenizers.Tokenizer.from_str(content)
        except Exception as error:  # the library raises bare Exception
            raise DataError(unreadable(self._settings.name, error)) from None
        library.encode_special_tokens = True  # as text
        return library


@contextmanager
def _single_threaded() -> Iterator[None]:
    """Disable the thread pool of `tokenizers`: we parallelize over processes, and a used pool makes forks hang."""
    name = "TOKENIZERS_PARALLELISM"  # the library has no other switch
    os.putenv(name, "false")  # bypasses os.environ, which therefore keeps the caller's value
    try:
        yield
    finally:
        if name in os.environ:
            os.putenv(name, os.environ[name])
        else:
            os.unsetenv(name)


def _as_uint16(ids: NDArray[np.uint32]) -> Tokens:
    if ids.size and int(ids.max()) >= MAX_VOCAB_SIZE:
        raise DataError(f"the tokenizer gave id {ids.max()}, which uint16 cannot hold")
    return ids.astype(np.uint16)
