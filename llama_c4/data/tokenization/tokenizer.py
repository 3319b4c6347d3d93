"""Load, validate, train and compare tokenizers, and apply them to prompts and generated tokens.

In a document, text that spells a special token, such as `</s>`, is encoded as plain text.
"""

import codecs
import hashlib
import re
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
from llama_c4.data.tokenization.document_encoder import AMBIGUOUS_EOS_HINT, DocumentEncoder, EncoderSettings
from llama_c4.data.tokenization.tokenizer_json import (
    CONVERSION_HINT,
    adapt_for_plain_text,
    as_utf8,
    detect_model_type,
    find_unknown_id,
    format_unreadable_error,
    list_missing_bytes,
    list_non_special_tokens,
    list_special_tokens,
    may_lose_text,
    parse,
    read_vocabulary,
    remove_added_tokens,
)
from llama_c4.runtime.file_lookup import is_file

_MAX_UNKNOWN_FRACTION = 0.1
"""Maximum fraction of `<unk>` tokens in a split. English text has a few per thousand, code a few per hundred."""

UNUSED_PREFIX = "<unused"
"""Prefix of the filler entries that pad a trained vocabulary to its requested size."""
_REPLACEMENT_CHAR = "\N{REPLACEMENT CHARACTER}"
_BYTE_TOKEN = re.compile(r"<0x([0-9A-Fa-f]{2})>")
_PROBES = (
    "Hello World, HELLO world! It's 12345.678; we'll see (won't we?).",
    "two  spaces,   three,\ttab\nline\r\n\n  indented ",
    "Caf\u00e9 cafe\u0301 \ufb01n \uff21\u00a0\u00df \u4f60\u597d \u041c\u0438\u0440 \U0001f600",
)
"""Texts that reveal differences in case folding, Unicode normalization and the splitting of digits and spaces."""
_TOKENS_PER_TEXT = 64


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

        special_tokens = list_special_tokens(settings)
        if eos_token not in vocabulary:
            listed = ", ".join(special_tokens[:8])
            if len(special_tokens) > 8:
                listed += ", …"
            candidates = f" (special tokens: {listed})" if special_tokens else ""
            raise DataError(
                f"data.eos_token={eos_token!r}: not in the vocabulary of {name}. Set it to the end-of-text token"
                f"{candidates}."
            )
        self.eos_id = vocabulary[eos_token]
        self.unknown_id = find_unknown_id(settings)

        # The vocabulary size without the special tokens at its end; see `check_vocabulary`.
        special_ids = {vocabulary[token] for token in special_tokens} - {self.eos_id, self.unknown_id}
        self._num_text_ids = self.vocab_size
        while self._num_text_ids - 1 in special_ids:
            self._num_text_ids -= 1

        self.num_unused = sum(entry.startswith(UNUSED_PREFIX) for entry in vocabulary)
        self.may_lose_text = may_lose_text(settings)
        self.missing_bytes = list_missing_bytes(settings)

        text_settings = adapt_for_plain_text(settings, eos_token=eos_token)
        whole_matters = detect_model_type(settings) == "Unigram" or bool(list_non_special_tokens(text_settings))
        self.is_whole = whole if whole_matters else None
        self.encoder_settings = EncoderSettings(
            text_settings if whole else remove_added_tokens(settings),
            vocab_size=self.vocab_size,
            eos_id=self.eos_id,
            eos_token=eos_token,
            name=name,
        )
        self.encoder = DocumentEncoder(self.encoder_settings)

        for text in (eos_token, f"a{eos_token}b", f"a {eos_token} b"):
            token_bytes = self.encoder.encode_texts([text])[0]
            if self.eos_id in np.frombuffer(token_bytes, self.dtype):
                raise DataError(f"data.tokenizer={name} encodes the text {text!r} as EOS. {AMBIGUOUS_EOS_HINT}")

    @cached_property
    def _library(self) -> tokenizers.Tokenizer:
        return tokenizers.Tokenizer.from_str(self.data.decode())

    def encode(self, text: str) -> list[int]:
        """Encode a text as in a document, without the EOS. Raises DataError if it cannot be encoded."""
        try:
            text.encode()
        except UnicodeEncodeError as error:
            raise DataError(f"{text!r} is not valid text ({error.reason}). Enter it in UTF-8.") from None
        token_bytes = self.encoder.encode_texts([text])[0]
        return np.frombuffer(token_bytes, self.dtype).tolist()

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
        if vocab_size >= self.vocab_size:
            return
        max_id = int(tokens.max(initial=0))
        if max_id >= vocab_size:
            raise DataError(
                f"data.tokenizer={self.name} produced id {max_id}, but model.vocab_size={vocab_size}. "
                f"Set model.vocab_size={self.vocab_size}."
            )

    def check_unknown(self, num_unknown: int, *, tokens: int) -> None:
        """Raise DataError if more than `_MAX_UNKNOWN_FRACTION` of `tokens`, the total count, are `<unk>`."""
        if num_unknown > _MAX_UNKNOWN_FRACTION * tokens:
            raise DataError(
                f"data.tokenizer={self.name}: {num_unknown / tokens:.0%} of the first {tokens:,} tokens are unknown, "
                "so their text is lost. Choose a tokenizer for this language, or train one with data.tokenizer=train."
            )


def read_tokenizer(path: Path, *, eos_token: str, whole: bool = True) -> Tokenizer:
    """Load a tokenizer.json, given the file or its folder; see `Tokenizer`."""
    try:
        data = _resolve_json_file(path).read_bytes()
    except OSError as error:
        if isinstance(error, FileNotFoundError) and path.is_dir():
            raise DataError(f"data.tokenizer={path}: the folder has no tokenizer.json. {CONVERSION_HINT}") from None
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
    if not is_file(file):
        return None
    data = file.read_bytes()
    raw_fingerprint = hashlib.sha256(data).hexdigest()
    if raw_fingerprint == expected:
        return raw_fingerprint
    return hashlib.sha256(as_utf8(data)).hexdigest()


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

    unused_ids = range(tokenizer.get_vocab_size(), vocab_size)
    tokenizer.add_special_tokens([f"{UNUSED_PREFIX}{index}>" for index in unused_ids])
    return Tokenizer(tokenizer.to_str().encode(), eos_token=eos_token, name="train")


def stream_text(tokenizer: tokenizers.Tokenizer, ids: Iterable[int], prompt: Sequence[int] = ()) -> Iterator[str]:
    """Yield the text of `ids` as soon as its characters are complete.

    Invalid bytes become U+FFFD, except at the very end, where they may be an incomplete character and are omitted.
    `tokenizers.decoders.DecodeStream` raises on such bytes, because the byte-fallback decoder then replaces the whole
    run of bytes, including characters that were already returned.

    Args:
        tokenizer: Special tokens and ids outside its vocabulary are skipped.
        ids: The generated tokens.
        prompt: The preceding tokens, which determine whether the first word starts with a space.
    """
    join = " ".join if tokenizer.decoder is None else tokenizer.decoder.decode
    has_byte_fallback = join(["<0x41>"]) == "A"

    def group_tokens(source: Iterable[int]) -> Iterator[list[str]]:
        special = {index for index, token in tokenizer.get_added_tokens_decoder().items() if token.special}
        tokens = (tokenizer.id_to_token(index) for index in source if index not in special)
        known_tokens = (token for token in tokens if token)
        if has_byte_fallback:
            return _repair_bytes(known_tokens)
        return ([token] for token in known_tokens)

    # A token's text depends on the tokens before it, so decode both, and then remove the text of the context.
    context = [token for group in group_tokens(prompt) for token in group]
    pending: list[str] = []
    text = ""
    for group in group_tokens(ids):
        pending += group
        context_text = join(context) if context else ""
        text = join(context + pending)[len(context_text) :]
        if text and not text.endswith(_REPLACEMENT_CHAR):
            yield text
            context = pending
            pending = []
            text = ""
    if text := text.rstrip(_REPLACEMENT_CHAR):
        yield text


def _repair_bytes(tokens: Iterable[str]) -> Iterator[list[str]]:
    """Group tokens into complete characters, replacing invalid byte tokens with the bytes of U+FFFD."""
    utf8 = codecs.getincrementaldecoder("utf-8")(errors="replace")
    for token in tokens:
        match = _BYTE_TOKEN.fullmatch(token)
        # Any other token ends a run of bytes, which flushes an incomplete character as U+FFFD.
        text = utf8.decode(bytes.fromhex(match[1])) if match else utf8.decode(b"", final=True)
        group = [f"<0x{byte:02X}>" for byte in text.encode()]
        if not match:
            group.append(token)
        if group:
            yield group


class PromptEncoder:
    """Encodes prompts as transformers does, with the tokenizer.json of a model that `name` identifies in messages.

    Unlike in a document, the text of a special token becomes that token.

    Attributes:
        prefix: The special tokens that the tokenizer puts before every text.
    Raises:
        DataError: The text is not a tokenizer.json.
    """

    def __init__(self, tokenizer_json: str, *, name: str) -> None:
        try:
            self._library = tokenizers.Tokenizer.from_str(tokenizer_json)
        except Exception as error:  # the library raises no specific type
            raise DataError(format_unreadable_error(name, error)) from None
        self._library.no_padding()
        self._library.no_truncation()
        added = self._library.get_added_tokens_decoder()
        self._special_ids = {index for index, token in added.items() if token.special}

        encoding = self._library.encode("a")
        self.prefix: list[int] = []
        for token_id, is_special in zip(encoding.ids, encoding.special_tokens_mask, strict=True):
            if not is_special:
                break
            self.prefix.append(token_id)

    def encode(self, text: str) -> list[int]:
        """Encode a text without adding any token. Raises DataError if it cannot be encoded."""
        try:
            return list(self._library.encode(text, add_special_tokens=False).ids)
        except Exception as error:  # the library raises no specific type
            raise DataError(f"{text[:80]!r} is not valid text ({error}). Enter it in UTF-8.") from None

    def add_prefix(self, ids: list[int]) -> list[int]:
        """Put `prefix` before the ids, unless they start with it, as the output of a chat template may."""
        if ids[: len(self.prefix)] == self.prefix:
            return ids
        return [*self.prefix, *ids]

    def encode_with_start(self, text: str, bos_id: int) -> list[int]:
        """Encode a text after `bos_id`. A text that starts with a special token, such as a chat, gets only `prefix`."""
        ids = self.encode(text)
        if ids and ids[0] in self._special_ids:
            return self.add_prefix(ids)
        return [bos_id, *ids]


def find_id_difference(a: Tokenizer, b: Tokenizer, texts: Sequence[str] = ()) -> str | None:
    """Describe how the ids of two tokenizers differ, or return None if they agree.

    Their files may differ, because exports rewrite tokenizer.json.

    The vocabularies must be equal, except that one may have more special tokens, which text never produces. Unless the
    encoding rules are identical, both tokenizers then encode `texts`, some probes, and texts made of the whole
    vocabulary, which exercise the merges. The choice of the EOS token is not compared.
    """
    if a.encoder_settings.text_tokenizer_json == b.encoder_settings.text_tokenizer_json:
        return None

    settings_a = parse(a.data, a.name)
    settings_b = parse(b.data, b.name)
    ids_a = read_vocabulary(settings_a, a.name)
    ids_b = read_vocabulary(settings_b, b.name)
    special = {*list_special_tokens(settings_a), *list_special_tokens(settings_b)}
    for token in ids_a | ids_b:
        id_a = ids_a.get(token, "none")
        id_b = ids_b.get(token, "none")
        is_extra_special_token = token in special and "none" in (id_a, id_b)
        if id_a != id_b and not is_extra_special_token:
            return f"the token {token!r} has the ids {id_a} and {id_b}"

    vocabulary_texts = []
    for start in range(0, a.vocab_size, _TOKENS_PER_TEXT):
        ids = range(start, start + _TOKENS_PER_TEXT)
        vocabulary_texts.append(a.decode(ids).strip())
    for text in (*texts, *_PROBES, *vocabulary_texts):
        if _encode(a, text) != _encode(b, text):
            return f"they encode the text that starts with {text[:40]!r} differently"
    return None


def _encode(tokenizer: Tokenizer, text: str) -> list[int] | None:
    try:
        return tokenizer.encode(text)
    except DataError:  # such as an unknown word, if the tokenizer has no unknown token
        return None
