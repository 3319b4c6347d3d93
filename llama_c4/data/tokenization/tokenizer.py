"""Load, validate and train tokenizers."""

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
from llama_c4.config.schema import MAX_VOCAB_SIZE
from llama_c4.data.cache import CACHE_TOKENIZER_FILE, Tokens, get_token_dtype
from llama_c4.data.tokenization.detokenize import stream_text
from llama_c4.data.tokenization.document_encoder import AMBIGUOUS_EOS_HINT, DocumentEncoder, EncoderSettings
from llama_c4.data.tokenization.tokenizer_json import (
    adapt_for_plain_text,
    as_utf8,
    detect_model_type,
    find_unknown_id,
    list_missing_bytes,
    list_non_special_tokens,
    list_special_tokens,
    may_lose_text,
    parse,
    read_vocabulary,
    remove_added_tokens,
)

MAX_UNKNOWN_FRACTION = 0.1
"""Maximum fraction of `<unk>` tokens in a split. English text has a few per thousand, code a few per hundred."""

UNUSED_PREFIX = "<unused"
"""Prefix of the filler entries that pad a trained vocabulary to its requested size."""


class Tokenizer:
    """A validated `tokenizer.json`, with its vocabulary, EOS token and document encoder.

    Args:
        data: The bytes of the tokenizer.json.
        eos_token: The token appended to every document.
        name: The tokenizer's name in messages.
        whole: Use the whole tokenizer, including its added tokens. False reproduces the ids of caches built by older
            llama_c4 versions, which ignored the added tokens.
    Attributes:
        data: The tokenizer.json in UTF-8 without a byte-order mark.
        fingerprint: Hex SHA-256 of `data`, which distinguishes tokenizers with the same vocabulary size.
        vocab_size: V, the number of tokens, including added tokens.
        dtype: The type of the encoded tokens.
        eos_id: The id of `eos_token`.
        num_unused: Number of filler entries; see `train_tokenizer`.
        unknown_id: The id of the unknown token; None if there is none.
        may_lose_text: True if characters outside the vocabulary are silently dropped.
        missing_bytes: The bytes for which a byte-level BPE has no token.
        is_whole: The value of `whole`, or None if it makes no difference for this tokenizer. If True, non-special added
            tokens are matched in text, and the special pieces of a Unigram model are not.
        encoder: Encodes documents in this process.
        encoder_settings: The settings to build the same encoder in another process.
    Raises:
        DataError: The file is not a tokenizer.json, the EOS token is missing, ids exceed V, or encoding is
            random (BPE dropout) or ambiguous (text that spells the EOS is encoded as EOS).
    """

    def __init__(self, data: bytes, *, eos_token: str, name: str, whole: bool = True) -> None:
        self.data = as_utf8(data)
        self.fingerprint = hashlib.sha256(self.data).hexdigest()
        self.eos_token = eos_token
        self.name = name
        settings = parse(self.data, name)
        vocabulary = read_vocabulary(settings, name)
        self.vocab_size = len(vocabulary)
        self.dtype = get_token_dtype(self.vocab_size)
        if eos_token not in vocabulary:
            special = list_special_tokens(settings)
            listed = ", ".join(special[:8]) + (", …" if special[8:] else "")
            raise DataError(
                f"data.eos_token={eos_token!r}: not in the vocabulary of {name}. Set it to the end-of-text token"
                + (f" (special tokens: {listed})." if special else ".")
            )
        self.eos_id = vocabulary[eos_token]
        special_ids = {vocabulary[token] for token in list_special_tokens(settings)}
        special_ids -= {self.eos_id, find_unknown_id(settings)}
        self._num_text_ids = next(size for size in range(self.vocab_size, 0, -1) if size - 1 not in special_ids)
        self.num_unused = sum(entry.startswith(UNUSED_PREFIX) for entry in vocabulary)
        self.unknown_id = find_unknown_id(settings)
        self.may_lose_text = may_lose_text(settings)
        self.missing_bytes = list_missing_bytes(settings)
        text_settings = adapt_for_plain_text(settings, eos_token=eos_token)
        self.is_whole = (
            whole if detect_model_type(settings) == "Unigram" or list_non_special_tokens(text_settings) else None
        )
        self.encoder_settings = EncoderSettings.from_tokenizer_json(
            text_settings if whole else remove_added_tokens(settings),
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
        """Encode a text as in a document, without the EOS. Raises DataError if it cannot be encoded."""
        try:
            text.encode()
        except UnicodeEncodeError as error:
            raise DataError(f"{text!r} is not valid text ({error.reason}). Enter it in UTF-8.") from None
        return np.frombuffer(self.encoder.encode_texts([text])[0], self.dtype).tolist()

    def decode(self, tokens: Sequence[int] | Tokens) -> str:
        """Decode token ids, skipping special tokens."""
        return self._library.decode([int(token) for token in tokens], skip_special_tokens=True)

    def decode_stream(self, tokens: Iterable[int], *, prompt: Sequence[int] = ()) -> Iterator[str]:
        """Decode `tokens` incrementally, as the continuation of `prompt`; see `stream_text`."""
        return stream_text(self._library, tokens, prompt)

    def check_vocabulary(self, vocab_size: int) -> None:
        """Raise DataError unless the model's vocabulary has room for every token.

        Special tokens at the end of the vocabulary, such as T5's 100 sentinels, need no room; see `check_ids`.
        """
        if self._num_text_ids > vocab_size or self.dtype.itemsize > get_token_dtype(vocab_size).itemsize:
            raise DataError(
                f"data.tokenizer={self.name} has {self.vocab_size} entries, but model.vocab_size={vocab_size}. "
                f"Set model.vocab_size={self.vocab_size} or more, or choose another tokenizer."
            )

    def check_ids(self, tokens: Tokens, vocab_size: int) -> None:
        """Raise DataError if encoded text contains an id that a model with a smaller vocabulary does not have."""
        if vocab_size < self.vocab_size and (max_id := int(tokens.max(initial=0))) >= vocab_size:
            raise DataError(
                f"data.tokenizer={self.name} produced id {max_id}, but model.vocab_size={vocab_size}. "
                f"Set model.vocab_size={self.vocab_size}."
            )

    def check_unknown(self, num_unknown: int, *, tokens: int) -> None:
        """Raise DataError if more than `MAX_UNKNOWN_FRACTION` of `tokens`, the total count, are `<unk>`."""
        if num_unknown > MAX_UNKNOWN_FRACTION * tokens:
            raise DataError(
                f"data.tokenizer={self.name}: {num_unknown / tokens:.0%} of the first {tokens:,} tokens are unknown, "
                "so their text is lost. Choose a tokenizer for this language, or train one with data.tokenizer=train."
            )

    def _check_eos_text_stays_text(self) -> None:
        for text in (self.eos_token, f"a{self.eos_token}b", f"a {self.eos_token} b"):
            if self.eos_id in np.frombuffer(self.encoder.encode_texts([text])[0], self.dtype):
                raise DataError(f"data.tokenizer={self.name} encodes the text {text!r} as EOS. {AMBIGUOUS_EOS_HINT}")


def read_tokenizer(path: Path, *, eos_token: str, whole: bool = True) -> Tokenizer:
    """Load a tokenizer.json, given the file or its folder; see `Tokenizer`."""
    try:
        data = _resolve_json_file(path).read_bytes()
    except OSError as error:
        raise DataError(
            f"data.tokenizer={path}: cannot be read ({error.strerror}). Expected a tokenizer.json."
        ) from None
    return Tokenizer(data, eos_token=eos_token, name=str(path), whole=whole)


def load_cached_tokenizer(folder: Path, record: Mapping[str, Any], *, name: str | None = None) -> Tokenizer:
    """Load the copy of the tokenizer that is stored in a token cache, set up to give the same ids as in that cache.

    Args:
        folder: The cache folder.
        record: The manifest's `tokenizer` record.
        name: The tokenizer's name in messages; defaults to its path.
    Raises:
        DataError: The file is missing or has a different fingerprint.
    """
    file = folder / CACHE_TOKENIZER_FILE
    fingerprint = compute_file_fingerprint(file, expected=record["fingerprint"])
    if fingerprint != record["fingerprint"]:
        problem = "is missing" if fingerprint is None else f"has sha256 {fingerprint}, expected {record['fingerprint']}"
        raise DataError(f"{file}: the file {problem}. The cache is corrupt. Delete its folder and prepare it again.")
    whole = record.get("whole", False)
    return Tokenizer(file.read_bytes(), eos_token=record["eos_token"], name=name or str(file), whole=whole)


def compute_file_fingerprint(path: Path | str, *, expected: str | None = None) -> str | None:
    """Compute the fingerprint of a tokenizer.json; None if the file does not exist.

    Args:
        path: The file or its folder.
        expected: A stored fingerprint. Older caches hashed the raw file with its byte-order mark, so the raw hash is
            returned if it matches.
    """
    file = _resolve_json_file(Path(path).expanduser())
    if not file.is_file():
        return None
    data = file.read_bytes()
    raw_fingerprint = hashlib.sha256(data).hexdigest()
    return raw_fingerprint if raw_fingerprint == expected else hashlib.sha256(as_utf8(data)).hexdigest()


def _resolve_json_file(path: Path) -> Path:
    return path / "tokenizer.json" if path.is_dir() else path


def train_tokenizer(texts: Iterable[str], *, vocab_size: int, eos_token: str) -> Tokenizer:
    """Train a byte-level BPE with exactly `vocab_size` entries: the EOS, the 256 bytes, and the learned merges.

    If the text yields too few merges, the vocabulary is padded with special tokens that encoding never produces. The
    same texts give byte-identical JSON on any machine.

    Raises:
        DataError: `vocab_size` is too small for the byte alphabet or too large.
    """
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    min_size = len(alphabet) + 1
    if not min_size <= vocab_size <= MAX_VOCAB_SIZE:
        raise DataError(
            f"model.vocab_size={vocab_size}: a byte-level tokenizer has {min_size} (bytes and EOS) to {MAX_VOCAB_SIZE} "
            "entries. Choose a size in that range, or set data.tokenizer to a tokenizer.json."
        )
    tokenizer = tokenizers.Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size, special_tokens=[eos_token], initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(texts, trainer)
    tokenizer.add_special_tokens(
        [f"{UNUSED_PREFIX}{number}>" for number in range(tokenizer.get_vocab_size(), vocab_size)]
    )
    return Tokenizer(tokenizer.to_str().encode(), eos_token=eos_token, name="train")
