"""Format values, numbers and paths for messages and reports, and parse paths. None is shown as a dash."""

import math
import os
import re
import shlex
import time
import unicodedata
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

MISSING_VALUE_TEXT = "–"
"""Placeholder for a missing value."""
_MAGNITUDE_SUFFIXES = ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k"))
_CONTROL_NAMES = {"\r": "CARRIAGE RETURN"}
_UNQUOTED_PATTERN = re.compile(r"[A-Za-z_./][\w./:@<>|-]*")


def format_count(number: int, noun: str) -> str:
    """Format a count with its noun: `1 thread`, `3,120 updates`."""
    plural = "" if number == 1 else "s"
    return f"{number:,} {noun}{plural}"


def format_ranges(numbers: Sequence[int]) -> str:
    """Format sorted integers as ranges: `0-3, 7`."""
    ends = [n for n in numbers if n + 1 not in numbers]
    starts = [n for n in numbers if n - 1 not in numbers]
    return ", ".join(f"{a}" if a == b else f"{a}-{b}" for a, b in zip(starts, ends, strict=True))


def format_duration(value: float | None) -> str:
    """Format seconds in the two largest units: `6 min 50 s`."""
    if value is None or not math.isfinite(value):
        return MISSING_VALUE_TEXT
    if value < 59.5:
        return f"{value:.1f} s" if value < 10 else f"{value:.0f} s"
    days, rest = divmod(round(value), 86_400)
    hours, rest = divmod(rest, 3_600)
    minutes, seconds = divmod(rest, 60)
    if days:
        return f"{days} d {hours} h"
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {seconds} s"


def current_timestamp() -> str:
    """Return the local time in ISO 8601 format with its UTC offset, as stored in records."""
    return time.strftime("%Y-%m-%dT%H:%M:%S%z")


def parse_path(text: str) -> Path:
    """Parse a path from the command line, and expand a leading `~`, which the shell does not do after `=`."""
    return Path(os.path.expanduser(text))  # noqa: PTH111 - Path raises for an unknown user


def quote_path(path: Path) -> str:
    """Quote a path for a shell command, prefixing `./` if it could be read as an option or be expanded."""
    text = str(path)
    return shlex.quote(f"./{text}" if text.startswith(("-", "+", "=", "@", "~")) else text)


def format_value(value: Any) -> str:
    """Format a value in override syntax, but leave a string unquoted."""
    return value if isinstance(value, str) else to_hydra_value(value)


def find_confusable_characters(text: str) -> dict[str, str]:
    """Map invisible and look-alike characters in a text, such as a pasted no-break space, to their Unicode names."""
    names = {}
    for char in text:
        is_look_alike = not char.isascii() and not char.isalnum()
        is_invisible = not char.isprintable() and char not in "\t\n"
        if is_look_alike or is_invisible:
            fallback_name = _CONTROL_NAMES.get(char, f"U+{ord(char):04X}")
            names[char] = unicodedata.name(char, fallback_name)
    return names


def reveal_confusable_characters(text: str) -> str:
    """Replace invisible and look-alike characters by their names: `0.1<NO-BREAK SPACE>`."""
    return text.translate({ord(c): f"<{name}>" for c, name in find_confusable_characters(text).items()})


def to_hydra_value(value: Any) -> str:
    """Format a value in Hydra's override grammar: `0.1`, `null`, `[1,2]`, `'a b'`."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, (list, tuple)):
        items = [to_hydra_value(item) for item in value]
        return "[" + ",".join(items) + "]"
    if isinstance(value, dict):
        items = [f"{key}:{to_hydra_value(item)}" for key, item in value.items()]
        return "{" + ",".join(items) + "}"
    if isinstance(value, str):
        is_plain = _UNQUOTED_PATTERN.fullmatch(value) and value.lower() not in ("null", "true", "false", "nan", "inf")
        return value if is_plain else "'" + value.replace("'", "\\'") + "'"
    return str(value)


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
    for scale, suffix in _MAGNITUDE_SUFFIXES:
        if abs(value) >= scale:
            return f"{value / scale:.6g}{suffix}"
    return f"{value:.6g}"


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


def format_bytes(count: int) -> str:
    """Format a byte count in human-readable binary units (KiB, MiB, …)."""
    if count < 1024:
        return f"{count} bytes"
    value = float(count)
    for unit in ("KiB", "MiB", "GiB"):
        value /= 1024
        if value < 1024:
            return f"{value:.1f} {unit}"
    return f"{value / 1024:.1f} TiB"


def format_memory(value: float | None) -> str:
    """Format a byte count in binary units."""
    return MISSING_VALUE_TEXT if value is None else format_bytes(int(value))


def format_percent(part: float | None, total: float | None) -> str:
    """Format a fraction as an integer percentage, rounded down so that 100% means done."""
    if part is None or not total:
        return MISSING_VALUE_TEXT
    return f"{math.floor(100 * part / total)}%"


def escape_control_characters(text: str) -> str:
    r"""Escape control characters such as \x1b, so that text cannot control the terminal or break a table row."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def align_columns(rows: Sequence[Sequence[str]]) -> str:
    """Format rows as a table, with each column as wide as its widest cell."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)
