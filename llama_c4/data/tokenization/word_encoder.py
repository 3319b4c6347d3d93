"""Tokenize word by word with a cache, which is several times faster than re-encoding every occurrence of a word.

A *word* is a run of whitespace plus the text up to the next whitespace. If no token can span a word boundary, then
ids(text) = ids(word 1) ids(word 2) …, so the ids of each word can be cached. Two kinds of tokenizer have this property,
and both are recognized from their JSON:

* SentencePiece BPE (Llama, Mistral): spaces become `▁`, and no token has a `▁` after another character.
* Byte-level BPE with GPT-2's pattern: every alternative matches either whitespace, or non-whitespace with at most one
  leading space. Its only lookahead, `\\s+(?!\\S)`, inspects the character after the whitespace, in the same word.

The `tokenizers` library handles all other tokenizers, and texts that contain an added token or need NFC normalization
(GPT-NeoX).
"""

import itertools
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from llama_c4.data.cache import UINT16, TokenDtype
from llama_c4.data.tokenization.text_pieces import WHITESPACE, split_at_boundaries
from llama_c4.data.tokenization.tokenizer_json import (
    BYTE_ALPHABET,
    detect_model_type,
    list_non_special_tokens,
    remove_added_tokens,
)

_METASPACE = "▁"

MAX_WORDS = 1 << 17
"""Capacity of the word cache (tens of MB). There is no eviction, because frequent words are cached early."""
MAX_WORD_LENGTH = 64
"""Longer words rarely recur and are not cached."""
PIECE_LENGTH = 1 << 20
"""Number of characters that are split into words at a time, which bounds the memory for a huge document."""


@dataclass(frozen=True)
class WordRule:
    """The rule that splits a tokenizer's texts into words.

    Attributes:
        normalizes: Whether this module inserts the `▁` characters, so that `tokenizers` must not do it again.
        piece_bytes: Input bytes per token id, [vocab size]. Used to assign the ids of a batch to its words.
        prefix: The string that the tokenizer prepends to a text.
        always_prefixed: Whether the prefix is added even if the text already starts with it.
        space: The replacement for a space in normalized text.
        space_class: The whitespace of normalized text, as the content of a regex character class.
        added_token_substrings: Substrings that indicate a non-special added token in normalized text.
        applies_nfc: Whether the tokenizer first applies Unicode NFC normalization.
    """

    normalizes: bool
    piece_bytes: NDArray[np.int64]
    prefix: str
    always_prefixed: bool
    space: str
    space_class: str
    added_token_substrings: tuple[str, ...] = ()
    applies_nfc: bool = False

    def adapt_for_words(self, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Adapt a tokenizer.json for encoding pre-split words."""
        plain = {**remove_added_tokens(settings), "normalizer": None}
        if self.normalizes:
            plain["pre_tokenizer"] = None
        return plain


class WordEncoder:
    """Encodes texts through a cache of word → token ids.

    Args:
        rule: Splits texts into words.
        encode_words: Encodes a list of words into their concatenated ids.
        compose: NFC normalization with the library's Unicode tables, which may be newer than Python's.
        dtype: The type of the encoded tokens.
    """

    def __init__(
        self,
        rule: WordRule,
        encode_words: Callable[[list[str]], list[int]],
        compose: Callable[[str], str],
        dtype: TokenDtype = UINT16,
    ) -> None:
        self._rule = rule
        self._dtype = dtype
        self._compose = compose
        self._encode_words = encode_words
        self._word_pattern = re.compile(f"[{rule.space_class}]*[^{rule.space_class}]+|[{rule.space_class}]+")
        self._boundary = re.compile(f"[^{rule.space_class}](?=[{rule.space_class}])")
        self._cache = _WordCache()

    def can_encode(self, chunks: Iterable[str]) -> bool:
        """Check whether a text, given in consecutive chunks, can be encoded word by word."""
        rule = self._rule
        if not rule.added_token_substrings and not rule.applies_nfc:
            return True

        overlap = max(map(len, rule.added_token_substrings), default=1)
        tail = ""
        for piece in self.pieces(chunks):
            window = tail + piece  # an added token may span two pieces
            if any(token in window for token in rule.added_token_substrings):
                return False
            if rule.applies_nfc and not piece.isascii() and self._compose(piece) != piece:
                return False
            tail = window[-overlap:]
        return True

    def encode(self, texts: Sequence[str]) -> list[bytes]:
        """Encode texts that pass `can_encode`, as token bytes in native byte order. An empty text has no ids."""
        if all(len(text) <= PIECE_LENGTH for text in texts):
            return self.encode_pieces([self._normalize(text) for text in texts])
        encoded_texts = []
        for text in texts:
            encoded_pieces = (self.encode_pieces([piece])[0] for piece in self.pieces([text]))
            encoded_texts.append(b"".join(encoded_pieces))
        return encoded_texts

    def _normalize(self, text: str) -> str:
        rule = self._rule
        normalized = text.replace(" ", rule.space)
        needs_prefix = text and (rule.always_prefixed or not normalized.startswith(rule.prefix))
        return rule.prefix + normalized if needs_prefix else normalized

    def pieces(self, chunks: Iterable[str]) -> Iterator[str]:
        """Normalize a text, given in consecutive chunks, and cut it at word boundaries."""
        rest = iter(chunks)
        first = self._normalize(next(rest, ""))  # only the first chunk gets the prefix
        others = (chunk.replace(" ", self._rule.space) for chunk in rest)
        normalized = itertools.chain([first], others)
        return split_at_boundaries(normalized, self._boundary, PIECE_LENGTH)

    def encode_pieces(self, pieces: list[str]) -> list[bytes]:
        """Encode normalized pieces as token bytes."""
        words = [self._word_pattern.findall(piece) for piece in pieces]
        uncached = {word for piece_words in words for word in piece_words if word not in self._cache}
        self._cache.pending = self._encode_new_words(list(uncached)) if uncached else {}
        # One lookup per word of the corpus: `map` keeps this loop out of the interpreter.
        ids = [b"".join(map(self._cache.__getitem__, piece_words)) for piece_words in words]
        self._cache.store_pending()
        return ids

    def _encode_new_words(self, words: list[str]) -> dict[str, bytes]:
        """Encode many words in one library call, and divide the resulting ids among them."""
        ids = np.array(self._encode_words(words), np.uint32)

        # A word's last token is the token that ends at the same byte of the input.
        token_ends = np.cumsum(self._rule.piece_bytes[ids])
        word_ends = np.cumsum([len(word.encode()) for word in words])
        last_tokens = np.searchsorted(token_ends, word_ends)
        assert np.array_equal(token_ends[last_tokens], word_ends), "a token crosses a word boundary"

        data = ids.astype(self._dtype).tobytes()
        ends = (self._dtype.itemsize * (last_tokens + 1)).tolist()
        return {word: data[start:end] for word, start, end in zip(words, [0, *ends], ends, strict=False)}


class _WordCache(dict[str, bytes]):
    """Word → ids. Lookups fall back to the new words of the current batch."""

    pending: Mapping[str, bytes]

    def __missing__(self, word: str) -> bytes:
        return self.pending[word]

    def store_pending(self) -> None:
        """Cache the short words of the current batch while there is capacity."""
        for word, ids in self.pending.items():
            if len(self) >= MAX_WORDS:
                break
            if len(word) <= MAX_WORD_LENGTH:
                self[word] = ids
        self.pending = {}


def build_word_rule(settings: Mapping[str, Any]) -> WordRule | None:
    """Build the rule for a tokenizer.json; None if word-level encoding may not be exact."""
    model = settings["model"]
    unsupported_options = ("dropout", "ignore_merges", "continuing_subword_prefix", "end_of_word_suffix")
    if detect_model_type(settings) != "BPE" or any(model.get(key) for key in unsupported_options):
        return None

    added = [token["content"] for token in list_non_special_tokens(settings)]
    if _is_sentencepiece(settings):
        piece_bytes = _count_piece_bytes(
            model["vocab"], lambda piece: 1 if _BYTE_PIECE.fullmatch(piece) else len(piece.encode())
        )
        added = [token.replace(" ", _METASPACE) for token in added]
        return WordRule(
            normalizes=True,
            piece_bytes=piece_bytes,
            prefix=_METASPACE,
            always_prefixed=settings.get("normalizer") is not None,
            space=_METASPACE,
            space_class=_METASPACE,
            added_token_substrings=_select_minimal_tokens(added),
        )
    if _is_byte_level(settings):
        applies_nfc = settings.get("normalizer") is not None
        if applies_nfc:
            added = [unicodedata.normalize("NFC", token) for token in added]
        return WordRule(
            normalizes=False,
            piece_bytes=_count_piece_bytes(model["vocab"], len),
            prefix="",
            always_prefixed=False,
            space=" ",
            space_class=WHITESPACE,
            added_token_substrings=_select_minimal_tokens(added),
            applies_nfc=applies_nfc,
        )
    return None


def _select_minimal_tokens(tokens: Iterable[str]) -> tuple[str, ...]:
    """Drop each token that contains another token, because a search for the shorter token finds both."""
    minimal: list[str] = []
    for token in sorted(tokens, key=len):
        if not any(other in token for other in minimal):
            minimal.append(token)
    return tuple(minimal)


_BYTE_PIECE = re.compile("<0x[0-9A-F]{2}>")
_SENTENCEPIECE_NORMALIZER = {
    "type": "Sequence",
    "normalizers": [
        {"type": "Prepend", "prepend": _METASPACE},
        {"type": "Replace", "pattern": {"String": " "}, "content": _METASPACE},
    ],
}
_SENTENCEPIECE_SPLIT = {
    "type": "Split",
    "pattern": {"Regex": f"{_METASPACE}*[^{_METASPACE}]+|{_METASPACE}+"},
    "behavior": "Isolated",
    "invert": False,
}
_SENTENCEPIECE_FORMS = [
    (_SENTENCEPIECE_NORMALIZER, None),
    (_SENTENCEPIECE_NORMALIZER, _SENTENCEPIECE_SPLIT),
    (None, {"type": "Metaspace", "replacement": _METASPACE, "prepend_scheme": "first", "split": False}),
    (None, {"type": "Metaspace", "replacement": _METASPACE, "prepend_scheme": "always", "split": False}),
]


def _is_sentencepiece(settings: Mapping[str, Any]) -> bool:
    """Check whether a tokenizer is a SentencePiece BPE like Llama's.

    Byte fallback is required, because otherwise unknown tokens could be fused across a word boundary.
    """
    model = settings["model"]
    form = (settings.get("normalizer"), settings.get("pre_tokenizer"))
    if form not in _SENTENCEPIECE_FORMS or not model.get("byte_fallback"):
        return False
    if not all(f"<0x{byte:02X}>" in model["vocab"] for byte in range(256)):
        return False
    has_piece_across_words = any(_METASPACE in piece.lstrip(_METASPACE) for piece in model["vocab"])
    return not has_piece_across_words


def _is_byte_level(settings: Mapping[str, Any]) -> bool:
    """Check whether a tokenizer is a byte-level BPE like GPT-2's or GPT-NeoX's (NFC), with all UTF-8 bytes."""
    pre_tokenizer = settings.get("pre_tokenizer") or {}
    return (
        settings.get("normalizer") in (None, {"type": "NFC"})
        and isinstance(pre_tokenizer, dict)
        and pre_tokenizer.get("type") == "ByteLevel"
        and pre_tokenizer.get("add_prefix_space") is False
        and pre_tokenizer.get("use_regex", True) is True
        and set(settings["model"]["vocab"]) >= BYTE_ALPHABET
    )


def _count_piece_bytes(vocabulary: Mapping[str, int], length: Callable[[str], int]) -> NDArray[np.int64]:
    lengths = np.zeros(max(vocabulary.values()) + 1, np.int64)
    for piece, index in vocabulary.items():
        lengths[index] = length(piece)
    return lengths
