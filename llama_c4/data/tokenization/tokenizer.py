"""Tokenizers: what one must be to be used here, reading one from a file, and training one."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import tokenizers
from tokenizers import decoders, models, pre_tokenizers, trainers

from llama_c4.config.errors import DataError
from llama_c4.data.cache import TOKENIZER, Tokens
from llama_c4.data.tokenization.detokenize import stream_text
from llama_c4.data.tokenization.document_encoder import AMBIGUOUS, DocumentEncoder, EncoderSettings
from llama_c4.data.tokenization.tokenizer_json import (
    MAX_VOCAB_SIZE,
    as_utf8,
    for_texts,
    may_lose_text,
    model_type,
    ordinary_tokens,
    parse,
    unknown_id,
    vocabulary_of,
    without_added_tokens,
)

MAX_UNKNOWN = 0.1
"""Part of the tokens of a split that may be unknown. English text has some in a thousand, code some in a hundred."""

UNUSED = "<unused"
"""How the entries begin that a tokenizer has for its size alone."""


class Tokenizer:
    """A `tokenizer.json`, as it is used for training: its entries, its EOS, and the encoder of its documents.

    Args:
        data: The bytes of the tokenizer.json.
        eos_token: The entry put after every document.
        name: How to call it in messages.
        whole: False gives the ids of caches that were made without added tokens; see `is_whole`.
    Attributes:
        data: The tokenizer.json in UTF-8 without a byte-order mark.
        fingerprint: SHA-256 (hex) of those bytes. Two tokenizers of one size are told apart by this alone.
        vocab_size: V, entries with the added ones.
        eos_token, eos_id: The end of a document.
        num_unused: Entries that it was given for its size alone; see `train_tokenizer`.
        unknown_id: Stands for text without an entry; None where there is no such id.
        may_lose_text: Whether characters without an entry leave no trace in the tokens.
        is_whole: Whether texts are searched for ordinary added tokens, and special pieces of a Unigram model are kept
            out of them; None where the tokenizer has neither. Caches without `whole` in their manifest do neither.
        encoder: Encodes documents in this process.
        encoder_settings: Makes such an encoder in another one.
    Raises:
        DataError: Not a tokenizer.json, no such EOS, ids beyond uint16 or not below V, or a random (BPE dropout) or
            ambiguous (text that spells the EOS becomes it) encoding.
    """

    def __init__(self, data: bytes, *, eos_token: str, name: str, whole: bool = True) -> None:
        self.data = as_utf8(data)
        self.fingerprint = hashlib.sha256(self.data).hexdigest()
        self.eos_token = eos_token
        self.name = name
        settings = parse(self.data, name)
        vocabulary = vocabulary_of(settings, name)
        self.vocab_size = len(vocabulary)
        if eos_token not in vocabulary:
            raise DataError(
                f"data.eos_token={eos_token!r}: not an entry of {name}; name the token that ends a document"
            )
        self.eos_id = vocabulary[eos_token]
        self.num_unused = sum(entry.startswith(UNUSED) for entry in vocabulary)
        self.unknown_id = unknown_id(settings)
        self.may_lose_text = may_lose_text(settings)
        texts = for_texts(settings, eos_token=eos_token)
        self.is_whole = whole if model_type(settings) == "Unigram" or ordinary_tokens(texts) else None
        self.encoder_settings = EncoderSettings.of(
            texts if whole else without_added_tokens(settings),
            vocab_size=self.vocab_size,
            eos_id=self.eos_id,
            eos_token=eos_token,
            name=name,
        )
        self.encoder = DocumentEncoder(self.encoder_settings)
        self._check_eos_text_stays_text()

    @cached_property
    def _library(self) -> tokenizers.Tokenizer:
        return tokenizers.Tokenizer.from_str(self.data.decode())

    def encode(self, text: str) -> list[int]:
        """The ids of a text as a document has them, without its EOS. Raises DataError where it has none."""
        try:
            text.encode()
        except UnicodeEncodeError as error:
            raise DataError(f"{text!r}: is no text ({error.reason}); type it in UTF-8") from None
        return np.frombuffer(self.encoder.ids([text])[0], np.uint16).tolist()

    def decode(self, tokens: Sequence[int] | Tokens) -> str:
        """The text of token ids, special tokens left out."""
        return self._library.decode([int(token) for token in tokens], skip_special_tokens=True)

    def pieces(self, tokens: Iterable[int], *, behind: Sequence[int] = ()) -> Iterator[str]:
        """Yield the text of `tokens`, which follow the prompt `behind`; see `stream_text`."""
        return stream_text(self._library, tokens, behind)

    def check_vocabulary(self, vocab_size: int) -> None:
        """Raise DataError unless the model has exactly this tokenizer's vocabulary."""
        if self.vocab_size != vocab_size:
            raise DataError(
                f"data.tokenizer={self.name}: {self.vocab_size} entries, but model.vocab_size={vocab_size}; "
                f"set model.vocab_size={self.vocab_size} or name another tokenizer"
            )

    def check_unknown(self, unknown: int, *, tokens: int) -> None:
        """Raise DataError if too many tokens stand for text that the vocabulary has no entry for."""
        if unknown > MAX_UNKNOWN * tokens:
            raise DataError(
                f"data.tokenizer={self.name}: {unknown / tokens:.0%} of the first {tokens:,} tokens are unknown to it, "
                "so their text is lost; name a tokenizer for this language, or data.tokenizer=train to have one made"
            )

    def _check_eos_text_stays_text(self) -> None:
        for text in (self.eos_token, f"a{self.eos_token}b", f"a {self.eos_token} b"):
            if self.eos_id in np.frombuffer(self.encoder.ids([text])[0], np.uint16):
                raise DataError(f"data.tokenizer={self.name}: turns the text {text!r} into its EOS; {AMBIGUOUS}")


def read_tokenizer(path: Path, *, eos_token: str, whole: bool = True) -> Tokenizer:
    """Load a tokenizer.json, or the one inside a folder; see `Tokenizer`."""
    try:
        data = _json_file(path).read_bytes()
    except OSError as error:
        raise DataError(f"data.tokenizer={path}: cannot be read ({error.strerror}); name a tokenizer.json") from None
    return Tokenizer(data, eos_token=eos_token, name=str(path), whole=whole)


def kept_tokenizer(folder: Path, record: Mapping[str, Any], *, name: str | None = None) -> Tokenizer:
    """The copy of its tokenizer that a cache keeps, which gives the ids of that cache.

    Args:
        folder: Of the cache.
        record: The manifest's, about the tokenizer.
        name: How to call it in messages; its path by default.
    Raises:
        DataError: It is gone or another one.
    """
    file = folder / TOKENIZER
    found = file_fingerprint(file, known=record["fingerprint"])
    if found != record["fingerprint"]:
        what = "is missing" if found is None else f"sha256 {found} where the manifest says {record['fingerprint']}"
        raise DataError(f"{file}: {what}; the cache is damaged: remove its folder and prepare it again")
    whole = record.get("whole", False)
    return Tokenizer(file.read_bytes(), eos_token=record["eos_token"], name=name or str(file), whole=whole)


def file_fingerprint(path: Path | str, *, known: str | None = None) -> str | None:
    """The fingerprint of a tokenizer.json, or of the one inside a folder; None where there is none.

    Args:
        path: The file or its folder.
        known: A fingerprint that may be of a file as it is, with its byte-order mark, which caches once kept.
    """
    file = _json_file(Path(path).expanduser())
    if not file.is_file():
        return None
    data = file.read_bytes()
    as_it_is = hashlib.sha256(data).hexdigest()
    return as_it_is if as_it_is == known else hashlib.sha256(as_utf8(data)).hexdigest()


def _json_file(path: Path) -> Path:
    return path / "tokenizer.json" if path.is_dir() else path


def train_tokenizer(texts: Iterable[str], *, vocab_size: int, eos_token: str) -> Tokenizer:
    """Train a byte-level BPE of exactly `vocab_size` entries: the EOS, the 256 bytes, and the merges of a text.

    What a small text leaves free is filled with special entries that no text becomes. The same texts give the same
    bytes of JSON, on any machine.

    Raises:
        DataError: The vocabulary is too small for the bytes.
    """
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    smallest = len(alphabet) + 1
    if not smallest <= vocab_size <= MAX_VOCAB_SIZE:
        raise DataError(
            f"model.vocab_size={vocab_size}: a byte-level tokenizer has {smallest} (bytes and EOS) to {MAX_VOCAB_SIZE} "
            "entries; set it between them, or data.tokenizer to a tokenizer.json"
        )
    tokenizer = tokenizers.Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size, special_tokens=[eos_token], initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(texts, trainer)
    tokenizer.add_special_tokens([f"{UNUSED}{number}>" for number in range(tokenizer.get_vocab_size(), vocab_size)])
    return Tokenizer(tokenizer.to_str().encode(), eos_token=eos_token, name="train")
