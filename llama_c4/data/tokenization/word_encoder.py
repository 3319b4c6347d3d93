"""Tokenizing word by word, each word once: exact for the tokenizers that never join what stands on the two sides of a
space, and several times as fast as the library, which does all its work anew for every occurrence of `the`.

A text is cut into *words*: white space and what follows it up to the next white space. Where no token can reach over
such a border, ids(text) = ids(word 1) ids(word 2) …, so the ids of a word can be kept in a table. Two kinds of
tokenizer are known to have that property, and both are recognised from their JSON alone:

* sentencepiece BPE (Llama, Mistral): spaces become `▁`, and no piece has a `▁` behind another character;
* byte-level BPE with GPT-2's pattern, whose every alternative is white space, or a run without any and at most a
  space before it; its one look-ahead, `\\s+(?!\\S)`, sees the character behind the white space, of the same word.

The library's way are texts of other tokenizers, and here those with an added token, or to be normalized (GPT-NeoX).
"""

from __future__ import annotations

import itertools
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from llama_c4.data.tokenization.text_pieces import WHITESPACE, cut
from llama_c4.data.tokenization.tokenizer_json import BYTE_ALPHABET, model_type, ordinary_tokens, without_added_tokens

_META = "▁"

MAX_WORDS = 1 << 17
"""Words in the table, tens of MB; the frequent ones come early, so it is filled once and kept."""
MAX_WORD_LENGTH = 64
"""A longer word is encoded every time; it would rarely be met again."""
PIECE_LENGTH = 1 << 20
"""Characters of a text that are cut into words at once; it bounds the memory that a huge document takes."""


@dataclass(frozen=True)
class WordRule:
    """How the texts of a tokenizer are cut into words.

    Attributes:
        normalizes: Whether words come out of the cut normalized, so that the library must not do it again.
        piece_bytes: UTF-8 bytes of a word that each id stands for, [V]; by them the ids of many words are told apart.
        prefix: What the tokenizer puts before a text.
        always_prefixed: Whether it does so where a text begins with that already.
        space: What stands for a space in a cut text.
        space_class: White space in a cut text, as the inside of a regular expression's brackets.
        added: What a cut text with an ordinary added token contains.
        composed: Whether the tokenizer brings texts into Unicode's normal form C first.
    """

    normalizes: bool
    piece_bytes: NDArray[np.int64]
    prefix: str
    always_prefixed: bool
    space: str
    space_class: str
    added: tuple[str, ...] = ()
    composed: bool = False

    def of_words(self, settings: Mapping[str, Any]) -> dict[str, Any]:
        """The tokenizer.json for single words, from that for whole texts."""
        plain = {**without_added_tokens(settings), "normalizer": None}
        return {**plain, "pre_tokenizer": None} if self.normalizes else plain


class WordEncoder:
    """The table of words of one tokenizer.

    Args:
        rule: How texts are cut.
        encode_words: Words → the ids of all of them, one after the other.
        compose: Text → its normal form C, by the library's tables, which may be newer than Python's.
    """

    def __init__(
        self, rule: WordRule, encode_words: Callable[[list[str]], list[int]], compose: Callable[[str], str]
    ) -> None:
        self._rule = rule
        self._compose = compose
        self._encode_words = encode_words
        self._words = re.compile(f"[{rule.space_class}]*[^{rule.space_class}]+|[{rule.space_class}]+")
        self._border = re.compile(f"[^{rule.space_class}](?=[{rule.space_class}])")
        self._table = _Table()

    def covers(self, chunks: Iterable[str]) -> bool:
        """Check whether a text, given in consecutive chunks, can be encoded word by word."""
        rule = self._rule
        if not rule.added and not rule.composed:
            return True
        overlap, tail = max(map(len, rule.added), default=1), ""
        for piece in self.pieces(chunks):
            window = tail + piece  # an added token may span two pieces
            if any(token in window for token in rule.added):
                return False
            if rule.composed and not piece.isascii() and self._compose(piece) != piece:
                return False
            tail = window[-overlap:]
        return True

    def encode(self, texts: Sequence[str]) -> list[bytes]:
        """The ids of every text that is covered, as uint16 bytes in the machine's order; an empty text has none."""
        if all(len(text) <= PIECE_LENGTH for text in texts):
            return self.encode_pieces([self._normalized(text) for text in texts])
        return [b"".join(ids for piece in self.pieces([text]) for ids in self.encode_pieces([piece])) for text in texts]

    def _normalized(self, text: str) -> str:
        rule = self._rule
        normalized = text.replace(" ", rule.space)
        needs_prefix = text and (rule.always_prefixed or not normalized.startswith(rule.prefix))
        return rule.prefix + normalized if needs_prefix else normalized

    def pieces(self, chunks: Iterable[str]) -> Iterator[str]:
        """Normalize a text, given in consecutive chunks, and cut it at word boundaries."""
        rest = iter(chunks)
        first = self._normalized(next(rest, ""))
        normalized = itertools.chain([first], (chunk.replace(" ", self._rule.space) for chunk in rest))
        return cut(normalized, self._border, PIECE_LENGTH)

    def encode_pieces(self, pieces: list[str]) -> list[bytes]:
        """Encode normalized pieces as uint16 bytes."""
        words = [self._words.findall(piece) for piece in pieces]
        unknown = {word for of_piece in words for word in of_piece if word not in self._table}
        self._table.fresh = self._encoded_words(list(unknown)) if unknown else {}
        ids = [b"".join(map(self._table.__getitem__, of_piece)) for of_piece in words]
        self._table.keep_fresh()
        return ids

    def _encoded_words(self, words: list[str]) -> dict[str, bytes]:
        """Encode many words in one call, which gives one list of ids."""
        ids = np.array(self._encode_words(words), np.uint32)
        reached = np.cumsum(self._rule.piece_bytes[ids])
        borders = np.cumsum([len(word.encode()) for word in words])
        last = np.searchsorted(reached, borders)
        assert np.array_equal(reached[last], borders), "the ids of a word do not spell it"
        data = ids.astype(np.uint16).tobytes()
        ends = (2 * (last + 1)).tolist()
        return {word: data[start:end] for word, start, end in zip(words, [0, *ends], ends, strict=False)}


class _Table(dict[str, bytes]):
    """Word → ids: the words that are kept, and behind them the fresh ones of the texts at hand."""

    fresh: Mapping[str, bytes]

    def __missing__(self, word: str) -> bytes:
        return self.fresh[word]

    def keep_fresh(self) -> None:
        """Keep what is likely to be met again, as long as there is room."""
        for word, ids in self.fresh.items():
            if len(self) >= MAX_WORDS:
                break
            if len(word) <= MAX_WORD_LENGTH:
                self[word] = ids
        self.fresh = {}


def word_rule(settings: Mapping[str, Any]) -> WordRule | None:
    """The rule for a tokenizer.json; None where cutting texts into words may not be exact."""
    model = settings["model"]
    variants = ("dropout", "ignore_merges", "continuing_subword_prefix", "end_of_word_suffix")
    if model_type(settings) != "BPE" or any(model.get(key) for key in variants):
        return None
    added = [token["content"] for token in ordinary_tokens(settings)]
    if _is_sentencepiece(settings):
        return WordRule(
            normalizes=True,
            piece_bytes=_piece_bytes(model["vocab"], lambda p: 1 if _BYTE_PIECE.fullmatch(p) else len(p.encode())),
            prefix=_META,
            always_prefixed=settings.get("normalizer") is not None,
            space=_META,
            space_class=_META,
            added=_shortest(token.replace(" ", _META) for token in added),
        )
    if _is_byte_level(settings):
        composed = settings.get("normalizer") is not None
        return WordRule(
            normalizes=False,
            piece_bytes=_piece_bytes(model["vocab"], len),
            prefix="",
            always_prefixed=False,
            space=" ",
            space_class=WHITESPACE,
            added=_shortest(unicodedata.normalize("NFC", token) if composed else token for token in added),
            composed=composed,
        )
    return None


def _shortest(tokens: Iterable[str]) -> tuple[str, ...]:
    """Those that contain no other: a text with any of the tokens has one of them."""
    found: list[str] = []
    for token in sorted(tokens, key=len):
        if not any(other in token for other in found):
            found.append(token)
    return tuple(found)


_BYTE_PIECE = re.compile("<0x[0-9A-F]{2}>")
_SENTENCEPIECE_NORMALIZER = {
    "type": "Sequence",
    "normalizers": [
        {"type": "Prepend", "prepend": _META},
        {"type": "Replace", "pattern": {"String": " "}, "content": _META},
    ],
}
_SENTENCEPIECE_SPLIT = {
    "type": "Split",
    "pattern": {"Regex": f"{_META}*[^{_META}]+|{_META}+"},
    "behavior": "Isolated",
    "invert": False,
}
_SENTENCEPIECE_FORMS = [
    (_SENTENCEPIECE_NORMALIZER, None),
    (_SENTENCEPIECE_NORMALIZER, _SENTENCEPIECE_SPLIT),
    *(
        (None, {"type": "Metaspace", "replacement": _META, "prepend_scheme": scheme, "split": False})
        for scheme in ("first", "always")
    ),
]


def _is_sentencepiece(settings: Mapping[str, Any]) -> bool:
    """Llama's form: with byte fallback there is no unknown character, whose ids could be fused over a border."""
    model = settings["model"]
    return (
        (settings.get("normalizer"), settings.get("pre_tokenizer")) in _SENTENCEPIECE_FORMS
        and bool(model.get("byte_fallback"))
        and all(f"<0x{byte:02X}>" in model["vocab"] for byte in range(256))
        and not any(_META in piece.lstrip(_META) for piece in model["vocab"])
    )


def _is_byte_level(settings: Mapping[str, Any]) -> bool:
    """GPT-2's form, or GPT-NeoX's with its normal form C, with every byte of UTF-8 in the vocabulary."""
    pre_tokenizer = settings.get("pre_tokenizer") or {}
    return (
        settings.get("normalizer") in (None, {"type": "NFC"})
        and isinstance(pre_tokenizer, dict)
        and pre_tokenizer.get("type") == "ByteLevel"
        and pre_tokenizer.get("add_prefix_space") is False
        and pre_tokenizer.get("use_regex", True) is True
        and set(settings["model"]["vocab"]) >= BYTE_ALPHABET
    )


def _piece_bytes(vocabulary: Mapping[str, int], length: Callable[[str], int]) -> NDArray[np.int64]:
    lengths = np.zeros(max(vocabulary.values()) + 1, np.int64)
    for piece, index in vocabulary.items():
        lengths[index] = length(piece)
    return lengths
