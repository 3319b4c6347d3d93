"""Where a long text may be cut so that the ids of its pieces are the ids of the text: the library takes some 125 times
the size of what it encodes at once.

The cut is between a visible ASCII character and a space. None of the normalizers below joins the two, removes either
or makes white space of the first; one of the splitters parts words there, whatever stands further away; and models see
a word at a time. Only an added token could reach over the cut, and its spelling tells whether it does.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

PIECE_LENGTH = 1 << 18
"""Characters of a text that the library encodes at once, at least, where it may be cut."""
MAX_PIECE_LENGTH = 1 << 23
"""Characters of the longest piece that is encoded: about 1 GB of memory."""
FORCED_PIECE_LENGTH = 1 << 16
"""Characters per piece of a longer run without a border. Token ids next to these cuts may differ from the library's."""
WHITESPACE = "\t-\r \x85\xa0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000"
"""Unicode whitespace, for a character class. Python's own class also includes U+001C to U+001F."""

_BORDER = re.compile("[!-~](?= )")
_LOCAL_NORMALIZERS = {
    "BertNormalizer", "Lowercase", "NFC", "NFD", "NFKC", "NFKD", "Nmt", "Precompiled", "StripAccents",
}  # fmt: skip
_WORD_SPLITTERS = {"BertPreTokenizer", "ByteLevel", "Metaspace", "Whitespace", "WhitespaceSplit"}
_FINER_SPLITTERS = {"Digits", "Punctuation"}


class ForcedPiece(str):
    """A piece that does not end at a border."""


def cut(chunks: Iterable[str], border: re.Pattern[str] | None, length: int) -> Iterator[str]:
    """Cut a text at the first border after every `length` characters.

    A piece that would exceed `MAX_PIECE_LENGTH` is cut into `ForcedPiece`s, before a space where possible.

    Args:
        chunks: The text, in consecutive parts of any size.
        border: Matches the character before a border, with one character of lookahead; None if there are no borders.
        length: Minimum length of a regular piece other than the last.
    """
    text, limit = "", MAX_PIECE_LENGTH
    for chunk in chunks:
        start, searched = 0, len(text) - 1
        text += chunk
        while True:
            match = border.search(text, max(start + length, searched)) if border else None
            end = match.end() if match else len(text)
            while end - start > limit:
                limit = FORCED_PIECE_LENGTH + length  # leaves room to find the next border
                space = text.rfind(" ", start + 1, start + FORCED_PIECE_LENGTH)
                stop = space if space >= 0 else start + FORCED_PIECE_LENGTH
                yield ForcedPiece(text[start:stop])
                start = stop
            if match is None:
                break
            yield text[start:end]
            start, limit = end, MAX_PIECE_LENGTH
        text = text[start:]
    yield text


def border_of(settings: Mapping[str, Any]) -> re.Pattern[str] | None:
    """What matches a character behind which the texts of a tokenizer.json may be cut; None where no place is known."""
    splitters = _flat(settings.get("pre_tokenizer"), "pretokenizers")
    first = next((splitter for splitter in splitters if splitter["type"] not in _FINER_SPLITTERS), None)
    is_exact = (
        first is not None
        and _parts_words(first)
        and {splitter["type"] for splitter in splitters} <= _WORD_SPLITTERS | _FINER_SPLITTERS
        and all(_is_local(part, first["type"]) for part in _flat(settings.get("normalizer"), "normalizers"))
        and not any(map(_may_reach_over, settings.get("added_tokens") or []))
    )
    return _BORDER if is_exact else None


def _flat(part: Mapping[str, Any] | None, inner: str) -> list[Mapping[str, Any]]:
    """The parts of a sequence, or the part itself."""
    if part is None:
        return []
    if not isinstance(part, Mapping) or "type" not in part:
        return [{"type": "unknown"}]  # the library will tell
    return [leaf for each in part[inner] for leaf in _flat(each, inner)] if part["type"] == "Sequence" else [part]


def _parts_words(splitter: Mapping[str, Any]) -> bool:
    return splitter["type"] in _WORD_SPLITTERS and splitter.get("use_regex", True) and splitter.get("split", True)


def _is_local(normalizer: Mapping[str, Any], first_splitter: str) -> bool:
    if normalizer["type"] == "Strip":
        return not normalizer["strip_left"]
    if normalizer["type"] != "Replace":
        return normalizer["type"] in _LOCAL_NORMALIZERS
    pattern, content = normalizer["pattern"], normalizer["content"]
    if pattern == {"Regex": " {2,}"}:
        return content == " " or (content == "▁" and first_splitter == "Metaspace")
    return not re.search(r"\s|^$", pattern.get("String", "")) and not re.search(r"[\s▁]", content)


def _may_reach_over(token: Mapping[str, Any]) -> bool:
    content = token["content"]
    return bool(
        re.search(r"\S\s", content)
        or (token.get("rstrip") and not token.get("special"))
        or (token.get("single_word") and content[:1].isspace())
        or (token.get("normalized") and not content.isascii())
    )
