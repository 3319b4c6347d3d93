"""Fonts for names in any script: what the usual one lacks is taken from others that are installed."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

from matplotlib.font_manager import FontEntry, FontProperties, findfont, fontManager, get_font

USUAL = "DejaVu Sans"
"""matplotlib brings it: figures look the same everywhere."""


def families_for(texts: Sequence[str]) -> tuple[list[str], set[str]]:
    """Families that have all letters of some texts, the usual one first, and the letters that no font here has."""
    missing = {letter for text in texts for letter in text} - _letters(findfont(FontProperties(family=[USUAL])))
    families = [USUAL]
    for name, path in sorted({(font.name, font.fname) for font in fontManager.ttflist if _is_regular(font)}):
        if missing and (found := missing & _letters(path)):
            families.append(name)
            missing -= found
    return families, missing


def _is_regular(font: FontEntry) -> bool:
    """matplotlib takes this face for the family. Its last resort has boxes for all letters."""
    return font.style == "normal" and font.weight == 400 and not font.name.startswith("Last Resort")


@cache
def _letters(path: str) -> set[str]:
    return {chr(code) for code in get_font(path).get_charmap()}


def spelled(text: str, missing: set[str]) -> str:
    r"""The text with letters that cannot be drawn as their codes, such as \u6a21."""
    return "".join(letter.encode("unicode_escape").decode() if letter in missing else letter for letter in text)
