"""Split a plain text file into documents."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.data.sources import utf8

_NEWLINE = ("\n", r"\n")
_BLANK_LINE = ("\n\n", r"\n\n")
_SPECIAL_TOKEN = re.compile(r"<\S+>|\[[A-Z]+\]")


def matches_legacy_rule(separator: str | None) -> bool:
    """Check whether a separator splits a file as in older llama_c4 versions, which matched only whole lines."""
    return not separator or not (separator in (*_NEWLINE, *_BLANK_LINE) or _SPECIAL_TOKEN.fullmatch(separator))


def split_documents(path: Path, lines: Iterator[bytes], separator: str | None, *, legacy: bool) -> Iterator[bytes]:
    """Yield the documents of a file, with Unix line endings and without trailing whitespace.

    Args:
        path: The file, for error messages.
        lines: Its lines, including their line endings.
        separator: The value of `data.separator`. A special token such as `<|endoftext|>` matches anywhere in a line.
            Any other separator, such as `---`, could occur in prose and therefore matches only a whole line.
        legacy: Match every separator only against whole lines, as older llama_c4 versions did.
    """
    if separator is None:
        yield _normalize(path, utf8.concatenate(lines))
    elif legacy:
        yield from _split_at_lines(path, lines, separator.encode())
    elif separator in _NEWLINE:
        yield from filter(None, (_normalize(path, part) for line in lines for part in line.split(b"\r")))
    else:
        marker = b"" if separator in _BLANK_LINE else separator.encode()
        lines = _isolate_marker(lines, marker) if _SPECIAL_TOKEN.fullmatch(separator) else lines
        yield from _split_at_lines(path, lines, marker)


def _isolate_marker(lines: Iterator[bytes], marker: bytes) -> Iterator[bytes]:
    """Yield every occurrence of the marker as a separate line."""
    for line in (
        part for input_line in lines for part in input_line.splitlines(keepends=True)
    ):  # a lone CR ends a line too
        start = 0
        while (end := line.find(marker, start)) >= 0:
            if line[start:end].strip():
                yield line[start:end]
            yield marker
            start = end + len(marker)
        if start == 0 or line[start:].strip():
            yield line[start:]


def _split_at_lines(path: Path, lines: Iterator[bytes], marker: bytes) -> Iterator[bytes]:
    for is_marker, group in itertools.groupby(lines, lambda line: line.strip() == marker):
        if not is_marker:
            yield _normalize(path, utf8.concatenate(group))


def _normalize(path: Path, text: bytes) -> bytes:
    try:
        utf8.validate(text)
    except UnicodeDecodeError as error:
        raise DataError(
            f"{path} is not UTF-8 (byte {error.start:,} is 0x{text[error.start]:02X}). Convert it: "
            "iconv -f WINDOWS-1252 -t UTF-8"
        ) from None
    return text.replace(b"\r\n", b"\n").replace(b"\r", b"\n").rstrip()
