"""Select installed fallback fonts for characters that the default font lacks."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

from matplotlib.font_manager import FontEntry, FontProperties, findfont, fontManager, get_font

DEFAULT_FONT = "DejaVu Sans"
"""Bundled with matplotlib, so figures look the same on every machine."""


def select_font_families(texts: Sequence[str]) -> tuple[list[str], set[str]]:
    """Return the font families that cover the texts, default font first, and the characters that no font covers."""
    missing = {char for text in texts for char in text} - _read_charset(findfont(FontProperties(family=[DEFAULT_FONT])))
    families = [DEFAULT_FONT]
    for name, path in sorted({(font.name, font.fname) for font in fontManager.ttflist if _is_regular(font)}):
        if missing and (covered := missing & _read_charset(path)):
            families.append(name)
            missing -= covered
    return families, missing


def _is_regular(font: FontEntry) -> bool:
    """Check whether a font is its family's regular face. Last Resort is excluded: its glyphs are placeholders."""
    return font.style == "normal" and font.weight == 400 and not font.name.startswith("Last Resort")


@cache
def _read_charset(path: str) -> set[str]:
    return {chr(code) for code in get_font(path).get_charmap()}


def escape_missing_glyphs(text: str, missing: set[str]) -> str:
    r"""Replace the characters in `missing` with escape sequences, such as \u6a21."""
    return "".join(char.encode("unicode_escape").decode() if char in missing else char for char in text)
