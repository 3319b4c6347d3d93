"""Format values, numbers and paths for messages and reports."""

from __future__ import annotations

import math
import re
import shlex
import time
import unicodedata
from collections.abc import Sequence
from pathlib import Path
from typing import Any

MISSING_VALUE_TEXT = "–"
"""Placeholder for a missing value."""
_CONTROL_NAMES = {"\r": "CARRIAGE RETURN"}
_UNQUOTED_PATTERN = re.compile(r"[A-Za-z_./][\w./:@<>|-]*")
# An underscore between two letters or digits cannot start emphasis, so names such as weight_decay stay readable.
_MARKDOWN_SPECIAL_CHARS = re.compile(r"[\\`*\[\]<>|~&$#]|(?<![^\W_])_|_(?![^\W_])|^[-+=](?![\w.])")
_LIST_NUMBER = re.compile(r"^(\d+)([.)])(?= |$)")


def format_count(number: int, noun: str) -> str:
    """Format a count with its noun: `1 thread`, `3,120 updates`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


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


def quote_path(path: Path) -> str:
    """Quote a path for a shell command, prefixing `./` if it could be read as an option or be expanded."""
    text = str(path)
    return shlex.quote(f"./{text}" if text.startswith(("-", "+", "=", "@", "~")) else text)


def format_value(value: Any) -> str:
    """Format a value in override syntax, but leave a string unquoted."""
    return value if isinstance(value, str) else to_hydra_value(value)


def find_confusable_characters(text: str) -> dict[str, str]:
    """Map invisible and look-alike characters in a text, such as a pasted no-break space, to their Unicode names."""
    confusable = [c for c in text if (not c.isascii() and not c.isalnum()) or not (c.isprintable() or c in "\t\n")]
    return {c: unicodedata.name(c, _CONTROL_NAMES.get(c, f"U+{ord(c):04X}")) for c in confusable}


def reveal_confusable_characters(text: str) -> str:
    """Replace invisible and look-alike characters by their names: `0.1<NO-BREAK SPACE>`."""
    return text.translate({ord(c): f"<{name}>" for c, name in find_confusable_characters(text).items()})


def escape_markdown(text: str) -> str:
    """Escape text so that GitHub-flavored Markdown renders it literally, on one line."""
    escaped = _MARKDOWN_SPECIAL_CHARS.sub(r"\\\g<0>", " ".join(text.split()))
    return _LIST_NUMBER.sub(r"\1\\\2", escaped)


def to_hydra_value(value: Any) -> str:
    """Format a value in Hydra's override grammar: `0.1`, `null`, `[1,2]`, `'a b'`."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, (list, tuple)):
        return f"[{','.join(to_hydra_value(item) for item in value)}]"
    if isinstance(value, dict):
        return f"{{{','.join(f'{key}:{to_hydra_value(item)}' for key, item in value.items())}}}"
    if isinstance(value, str):
        is_plain = _UNQUOTED_PATTERN.fullmatch(value) and value.lower() not in ("null", "true", "false", "nan", "inf")
        return value if is_plain else "'" + value.replace("'", "\\'") + "'"
    return str(value)
