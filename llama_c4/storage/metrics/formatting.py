"""Format numbers with their units for display. A missing value (None) is shown as a dash."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import timedelta

from llama_c4.config.formatting import MISSING_VALUE_TEXT, format_value
from llama_c4.runtime.atomic_io import format_bytes

_MAGNITUDE_SUFFIXES = ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k"))


def format_compact(value: float | None) -> str:
    """Format a count or rate with the suffix k, M, B or T, as in 408.1M. Values below 1000 have no suffix."""
    if value is None or not math.isfinite(value):
        return MISSING_VALUE_TEXT if value is None else f"{value:g}"
    for scale, suffix in _MAGNITUDE_SUFFIXES:
        # 999.95k would print as 1000.0k, so it gets the next suffix.
        if abs(value) >= scale * 0.99995:
            return f"{value / scale:.1f}".removesuffix(".0") + suffix
    return f"{value:.4g}"


def format_tick(value: float) -> str:
    """Format an axis tick with a suffix and without rounding to one decimal, as in 1.25k."""
    scale, suffix = next(((s, c) for s, c in _MAGNITUDE_SUFFIXES if abs(value) >= s), (1.0, ""))
    return f"{value / scale:.6g}{suffix}"


def format_integer(value: float | None) -> str:
    """Format an exact integer with thousands separators."""
    return MISSING_VALUE_TEXT if value is None else f"{value:,.0f}"


def format_loss(value: float | None) -> str:
    """Format a loss to four decimals. NaN and infinity are shown as such."""
    return MISSING_VALUE_TEXT if value is None else f"{value:.4f}"


def format_setting(value: object) -> str:
    """Format a config value as it is written in an override."""
    return escape_control_characters(format_value(value))


def format_age(value: float | None) -> str:
    """Format elapsed seconds in the largest unit that fits, as in `3 h`."""
    if value is None:
        return MISSING_VALUE_TEXT
    age = timedelta(seconds=max(value, 0.0))
    if age < timedelta(minutes=1):
        return f"{age.seconds} s"
    if age < timedelta(hours=1):
        return f"{age.seconds // 60} min"
    return f"{age.seconds // 3_600} h" if age < timedelta(days=1) else f"{age.days} d"


def format_memory(value: float | None) -> str:
    """Format a byte count in binary units."""
    return MISSING_VALUE_TEXT if value is None else format_bytes(int(value))


def format_percent(part: float | None, total: float | None) -> str:
    """Format a fraction as an integer percentage, rounded down so that 100% means done."""
    return f"{math.floor(100 * part / total)}%" if part is not None and total else MISSING_VALUE_TEXT


def escape_control_characters(text: str) -> str:
    r"""Escape control characters such as \x1b, so that text cannot control the terminal or break a table row."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def align_columns(rows: Sequence[Sequence[str]]) -> str:
    """Format rows as a table, with each column as wide as its widest cell."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) for row in rows)
    return "\n".join(line.rstrip() for line in lines)
