"""What a tokenizer.json says: its entries, and the form of it that makes ids of plain text."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from llama_c4.config.errors import DataError

MAX_VOCAB_SIZE = 1 << 16
"""Ids are stored as uint16."""

Settings = Mapping[str, Any]

# GPT-2's characters for the bytes of UTF-8, which lacks 13: the visible ones for themselves, 68 others from U+0100 on.
_VISIBLE = {*range(33, 127), *range(161, 173), *range(174, 256)} - {0xC0, 0xC1, *range(0xF5, 0x100)}
BYTE_ALPHABET = {*map(chr, [*_VISIBLE, *range(256, 256 + 68)])}


def as_utf8(data: bytes) -> bytes:
    """The same JSON in UTF-8 without a byte-order mark, as other programs want it; anything else as it is."""
    encoding = json.detect_encoding(data)
    try:
        return data if encoding == "utf-8" else data.decode(encoding).encode()
    except UnicodeError:
        return data


def parse(data: bytes, name: str) -> dict[str, Any]:
    """Raises DataError unless it is JSON with a `model.vocab`."""
    try:
        settings = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise DataError(unreadable(name, f"no JSON: {error}")) from None
    model = settings.get("model") if isinstance(settings, dict) else None
    if not isinstance(model, dict) or not isinstance(model.get("vocab"), dict | list):
        raise DataError(unreadable(name, "JSON of something else: it has no model.vocab"))
    if model.get("dropout"):
        raise DataError(f"data.tokenizer={name}: encodes at random (model.dropout in the file); set it to null there")
    return settings


def unreadable(name: str, reason: object) -> str:
    """The message about a file that is no tokenizer.json."""
    return f"data.tokenizer={name}: not a tokenizer.json that can be read ({reason}); name another file"


def vocabulary_of(settings: Settings, name: str) -> dict[str, int]:
    """Every entry and its id, the added ones too; DataError unless the ids are 0 … V - 1 and fit into uint16."""
    entries = settings["model"]["vocab"]  # Unigram lists [piece, score]
    try:
        pieces = entries if isinstance(entries, dict) else {piece: index for index, (piece, _) in enumerate(entries)}
        vocabulary = {**pieces, **{token["content"]: token["id"] for token in _added(settings)}}
    except (KeyError, TypeError, ValueError):
        pieces = vocabulary = {"": None}
    pairs = (*pieces.items(), *vocabulary.items())
    if not all(isinstance(entry, str) and type(index) is int and index >= 0 for entry, index in pairs):
        raise DataError(unreadable(name, "its vocabulary is not one of entries and ids"))
    largest = max(vocabulary.values(), default=-1)
    if len(vocabulary) > MAX_VOCAB_SIZE or largest >= MAX_VOCAB_SIZE:
        raise DataError(
            f"data.tokenizer={name}: {len(vocabulary)} entries with ids up to {largest}, but ids are stored as uint16 "
            f"(at most {MAX_VOCAB_SIZE - 1}); name a tokenizer of at most {MAX_VOCAB_SIZE} entries"
        )
    if largest >= len(vocabulary):
        raise DataError(
            f"data.tokenizer={name}: ids up to {largest} with {len(vocabulary)} entries; ids must be 0 … V - 1"
        )
    return vocabulary


def model_type(settings: Settings) -> str:
    """`BPE`, `Unigram`, `WordPiece` or `WordLevel`; files of old versions do not name it."""
    model = settings["model"]
    if "type" in model:
        return str(model["type"])
    if isinstance(model["vocab"], list):
        return "Unigram"
    return "BPE" if "merges" in model else "WordPiece" if "continuing_subword_prefix" in model else "WordLevel"


def unknown_id(settings: Settings) -> int | None:
    """The id of what the tokenizer has no entry for; None where there is no such id."""
    model = settings["model"]
    if model_type(settings) == "Unigram":
        return model.get("unk_id")
    return model["vocab"].get(model.get("unk_token"))


def may_lose_text(settings: Settings) -> bool:
    """Whether there may be characters that leave no token at all: a BPE without all bytes and an unknown token."""
    model = settings["model"]
    if model_type(settings) != "BPE" or model.get("unk_token") is not None:
        return False
    has_bytes = model.get("byte_fallback") and all(f"<0x{byte:02X}>" in model["vocab"] for byte in range(256))
    is_byte_level = '"ByteLevel"' in json.dumps([settings.get("pre_tokenizer"), settings.get("normalizer")])
    return not has_bytes and not (is_byte_level and set(model["vocab"]) >= BYTE_ALPHABET)


def ordinary_tokens(settings: Settings) -> list[dict[str, Any]]:
    """The added tokens that texts are searched for: those that are not special."""
    return [token for token in _added(settings) if not token.get("special")]


def for_texts(settings: Settings, *, eos_token: str) -> dict[str, Any]:
    """The same tokenizer without template, truncation and padding, for a library that does not match special tokens.

    Special pieces of a Unigram model take no part in its search for the best pieces, as in sentencepiece; otherwise a
    text that spells one would become it. The EOS is special, whatever the file says.
    """
    added = [{**token, "special": token.get("special") or token["content"] == eos_token} for token in _added(settings)]
    model = settings["model"]
    if model_type(settings) == "Unigram":
        special = {eos_token, *(token["content"] for token in added if token["special"])}
        hidden = {piece for piece, _ in model["vocab"] if piece in special}
        # An empty piece is never found and keeps its place and score. Added tokens that the model lacks get their ids
        # in the order of the list, so those that it lacks only now go last.
        model = {**model, "vocab": [["" if piece in hidden else piece, score] for piece, score in model["vocab"]]}
        added.sort(key=lambda token: token["content"] in hidden)
    return {**_bare(settings), "model": model, "added_tokens": added}


def without_added_tokens(settings: Settings) -> dict[str, Any]:
    """The model alone, for texts without any added token."""
    return {**_bare(settings), "added_tokens": []}


def for_transformers(settings: Settings, *, eos_token: str, eos_id: int) -> dict[str, Any]:
    """The same tokenizer, which begins every text as training did: with the end of the document before it."""
    end = {"SpecialToken": {"id": eos_token, "type_id": 0}}
    first, second = ({"Sequence": {"id": name, "type_id": 0}} for name in "AB")
    template = {
        "type": "TemplateProcessing",
        "single": [end, first],
        "pair": [end, first, end, second],
        "special_tokens": {eos_token: {"id": eos_token, "ids": [eos_id], "tokens": [eos_token]}},
    }
    return {**_bare(settings), "post_processor": template}


def _bare(settings: Settings) -> dict[str, Any]:
    return {**settings, "post_processor": None, "truncation": None, "padding": None}


def _added(settings: Settings) -> list[dict[str, Any]]:
    return settings.get("added_tokens") or []
