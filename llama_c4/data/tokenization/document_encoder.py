"""Encode documents into token ids.

A cache of encoded words (`word_encoder.py`) is used if it gives exactly the same ids as the `tokenizers` library;
otherwise that library encodes the text.
"""

import io
import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any

import numpy as np
import tokenizers
from numpy.typing import NDArray
from tokenizers import normalizers

from llama_c4.config.errors import DataError
from llama_c4.data.cache import Tokens, get_token_dtype
from llama_c4.data.sources.utf8 import decode_chunks
from llama_c4.data.tokenization.text_pieces import (
    MAX_PIECE_LENGTH,
    PIECE_LENGTH,
    ForcedPiece,
    find_boundary_pattern,
    split_at_boundaries,
)
from llama_c4.data.tokenization.tokenizer_json import Settings, format_unreadable_error
from llama_c4.data.tokenization.word_encoder import WordEncoder, build_word_rule

AMBIGUOUS_EOS_HINT = "Document boundaries would be ambiguous. Choose another data.eos_token or tokenizer."


class EncoderSettings:
    """The inputs of a `DocumentEncoder`, in a form that is fast to send to a worker process and to load.

    Attributes:
        text_tokenizer_json: The tokenizer.json for entire texts.
        boundary: Matches a character after which a long text can be cut without changing its ids; None if no such
            position is known.
        word_tokenizer_json: The tokenizer.json for single words; None if word-level encoding is not used.
        rule: Splits texts into words; None if word-level encoding is not used.
        vocab_size: Number of tokens, including added tokens.
        eos_id: The id of `eos_token`.
        eos_token: The token appended to every document.
        name: The tokenizer's name in messages.
    """

    def __init__(self, settings: Settings, *, vocab_size: int, eos_id: int, eos_token: str, name: str) -> None:
        """Derive the inputs from a parsed tokenizer.json without template, truncation or padding."""
        self.rule = build_word_rule(settings)
        self.text_tokenizer_json = json.dumps(settings)
        self.boundary = find_boundary_pattern(settings)
        self.word_tokenizer_json = None if self.rule is None else json.dumps(self.rule.adapt_for_words(settings))
        self.vocab_size = vocab_size
        self.eos_id = eos_id
        self.eos_token = eos_token
        self.name = name


class DocumentEncoder:
    """Encodes documents with one EOS after each. Special tokens spelled out in the text are encoded as plain text."""

    def __init__(self, settings: EncoderSettings) -> None:
        self._settings = settings
        self._dtype = get_token_dtype(settings.vocab_size)
        self._word_encoder: WordEncoder | None = None
        if settings.rule is None or settings.word_tokenizer_json is None:
            _ = self._library  # rejects an invalid tokenizer.json immediately
        else:
            library = self._open(settings.word_tokenizer_json)
            self._word_encoder = WordEncoder(
                settings.rule,
                lambda words: self._encode(library, [words], is_pretokenized=True)[0],
                compose=normalizers.NFC().normalize_str,
                dtype=self._dtype,
            )

    def encode(self, texts: Sequence[bytes]) -> tuple[Tokens, NDArray[np.int64]]:
        """Encode documents, each followed by EOS.

        Args:
            texts: Documents in UTF-8; an empty document gives a lone EOS.
        Returns:
            All tokens, [n], and the position after every document's EOS, [len(texts)].
        Raises:
            DataError: An id is outside the vocabulary, or a document contains an EOS.
        """
        settings = self._settings
        # Short texts are encoded together in one call, and long texts piece by piece.
        short_texts = [text.decode() for text in texts if len(text) <= PIECE_LENGTH]
        short_text_ids = iter(self.encode_texts(short_texts))

        buffer = io.BytesIO()
        ends: list[int] = []
        eos = np.array(settings.eos_id, self._dtype).tobytes()
        for text in texts:
            if len(text) <= PIECE_LENGTH:
                buffer.write(next(short_text_ids))
            else:
                pieces, encode = self._cut_document(text)
                buffer.writelines(encode([piece])[0] for piece in pieces)
            buffer.write(eos)
            ends.append(buffer.tell() // self._dtype.itemsize)

        tokens = np.frombuffer(buffer.getvalue(), self._dtype)
        self._check_ids(tokens)
        parts = np.array_split(tokens, 1 + len(tokens) // MAX_PIECE_LENGTH)  # bounds the memory of `==` below
        num_eos = sum(np.count_nonzero(part == settings.eos_id) for part in parts)
        if num_eos != len(texts):
            raise DataError(
                f"data.tokenizer={settings.name} produced {settings.eos_token!r} inside a document. "
                f"{AMBIGUOUS_EOS_HINT}"
            )
        return tokens, np.array(ends, np.int64)

    def encode_texts(self, texts: Sequence[str]) -> list[bytes]:
        """Encode each text as the bytes of its tokens (see `get_token_dtype`), without EOS."""
        word_encoder = self._word_encoder
        if word_encoder is None:
            return self._encode_in_pieces(texts)

        fallback_texts = {index: text for index, text in enumerate(texts) if not word_encoder.can_encode([text])}
        if not fallback_texts:
            return word_encoder.encode(texts)

        # Empty texts keep the places of the texts that only the library can encode.
        word_texts = ["" if index in fallback_texts else text for index, text in enumerate(texts)]
        ids = word_encoder.encode(word_texts)
        fallback_ids = self._encode_in_pieces(list(fallback_texts.values()))
        for index, text_ids in zip(fallback_texts, fallback_ids, strict=True):
            ids[index] = text_ids
        return ids

    def needs_forced_cuts(self, text: bytes) -> bool:
        """Check whether a document is so long that it must be cut where this may change its ids."""
        pieces, _ = self._cut_document(text)
        return any(isinstance(piece, ForcedPiece) for piece in pieces)

    def _cut_document(self, text: bytes) -> tuple[Iterator[str], Callable[[list[str]], list[bytes]]]:
        """Return the pieces of a long document, decoded lazily, and the function that encodes them."""
        if self._word_encoder is not None and self._word_encoder.can_encode(decode_chunks(text)):
            return self._word_encoder.pieces(decode_chunks(text)), self._word_encoder.encode_pieces
        pieces = split_at_boundaries(decode_chunks(text), self._settings.boundary, PIECE_LENGTH)
        return pieces, self._encode_with_library

    def _encode_in_pieces(self, texts: Sequence[str]) -> list[bytes]:
        """Encode with the library, cutting long texts because it needs about 125 times the input size in memory."""
        if all(len(text) <= PIECE_LENGTH for text in texts):
            return self._encode_with_library(texts)
        encoded_texts = []
        for text in texts:
            pieces = split_at_boundaries([text], self._settings.boundary, PIECE_LENGTH)
            encoded_pieces = (self._encode_with_library([piece])[0] for piece in pieces)
            encoded_texts.append(b"".join(encoded_pieces))
        return encoded_texts

    def _encode_with_library(self, texts: Sequence[str]) -> list[bytes]:
        encoded_texts = []
        for ids in self._encode(self._library, texts):
            tokens = np.array(ids, np.uint32)
            self._check_ids(tokens)  # before the conversion, in which a large id would wrap around
            encoded_texts.append(tokens.astype(self._dtype).tobytes())
        return encoded_texts

    def _check_ids(self, tokens: Tokens) -> None:
        settings = self._settings
        if tokens.size and int(tokens.max()) >= settings.vocab_size:
            raise DataError(
                f"data.tokenizer={settings.name} produced id {tokens.max()}, but has {settings.vocab_size} entries"
            )

    def _encode(self, library: tokenizers.Tokenizer, texts: Sequence[Any], **options: bool) -> list[list[int]]:
        try:
            with _disable_thread_pool():
                encodings = library.encode_batch_fast(texts, add_special_tokens=False, **options)
        except Exception as error:  # the library raises bare Exception
            raise DataError(
                f"data.tokenizer={self._settings.name}: cannot encode a text ({error}). Choose another tokenizer."
            ) from None
        return [encoding.ids for encoding in encodings]

    @cached_property
    def _library(self) -> tokenizers.Tokenizer:
        return self._open(self._settings.text_tokenizer_json)

    def _open(self, content: str) -> tokenizers.Tokenizer:
        try:
            library = tokenizers.Tokenizer.from_str(content)
        except Exception as error:  # the library raises bare Exception
            raise DataError(format_unreadable_error(self._settings.name, error)) from None
        library.encode_special_tokens = True  # treats special tokens in the input as plain text
        return library


@contextmanager
def _disable_thread_pool() -> Iterator[None]:
    """Disable the thread pool of `tokenizers`.

    Encoding is already parallelized over processes, and a process that forks after using the pool can hang.
    """
    name = "TOKENIZERS_PARALLELISM"  # the library has no other switch
    os.putenv(name, "false")  # bypasses os.environ, which therefore keeps the caller's value
    try:
        yield
    finally:
        if name in os.environ:
            os.putenv(name, os.environ[name])
        else:
            os.unsetenv(name)
