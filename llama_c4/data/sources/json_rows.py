"""Rows to texts: what a row of JSON must hold, and what is said about those that hold no text."""

from __future__ import annotations

import io
import json
import re
import uuid
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, NoReturn

from llama_c4.config.errors import DataError
from llama_c4.config.formatting import counted
from llama_c4.data.sources import json_rows, utf8

KINDS = {
    "not_utf8": "not UTF-8",
    "not_json": "not JSON",
    "not_an_object": "no JSON object",
    "missing_text": "without the field of the text",
    "null_text": "null for a text",
    "text_not_a_string": "another value for a text",
    "lone_surrogate": "half a character",
}
"""Why a row is skipped, as the manifest names it → in words."""
_WAYS = {
    "not_utf8": "write the file as UTF-8 (iconv -f WINDOWS-1252 -t UTF-8)",
    "not_json": "mend it (data=files reads plain text too)",
    "missing_text": "name the field of the text with data.text_field, which data=files and data=hub have",
}
_TOLD_FILES = 4
_DECODER = json.JSONDecoder()
_BETWEEN = re.compile(r"[\s,]*")


class SkippedRow(ValueError):
    """A row without a usable text.

    Attributes:
        kind: One of `KINDS`.
        fields: What an object without the text has instead.
    """

    def __init__(self, kind: str, fields: Iterable[str] = ()) -> None:
        super().__init__(kind)
        self.kind = kind
        self.fields = tuple(fields)


def values_of_line(line: bytes) -> list[object]:
    """The JSON values of a line, of which there should be one; what is none ends the list as a `SkippedRow`.

    Python's own JSON reader, a line at a time: the columnar readers lose a whole file to one bad row.
    """
    if len(line) < json_rows.LONG_STRING_BYTES:
        return _parse(line)
    shortened, strings = json_rows.extract_long_strings(line)
    values = _parse(shortened)
    json_rows.restore_long_strings(values, strings)
    return values


def _parse(line: bytes) -> list[object]:
    try:
        text = line.decode("utf-8")
        return [json.loads(text)]
    except UnicodeDecodeError:
        return [SkippedRow("not_utf8")]
    except RecursionError:
        return [SkippedRow("not_json")]
    except ValueError:
        return _values(text)


def _values(text: str) -> list[object]:
    """Several values, with or without commas between and behind them."""
    values: list[object] = []
    place = _after_commas(text, 0)
    while place < len(text):
        try:
            value, place = _DECODER.raw_decode(text, place)
        except (ValueError, RecursionError):
            return [*values, SkippedRow("not_json")]
        values.append(value)
        place = _after_commas(text, place)
    return values


def _after_commas(text: str, place: int) -> int:
    found = _BETWEEN.match(text, place)
    return found.end() if found else place


def text_of_value(value: object, text_field: str) -> bytes:
    """The text of a JSON value, in UTF-8; raises what `text_of_row` does."""
    if isinstance(value, SkippedRow):
        raise value
    if not isinstance(value, dict):
        raise SkippedRow("not_an_object")
    return text_of_row(value, text_field)


def text_of_row(row: Mapping[str, object], text_field: str) -> bytes:
    """The text of a parsed row, in UTF-8.

    Raises:
        SkippedRow: There is none, or it holds a lone surrogate, which no UTF-8 can carry.
    """
    if text_field not in row:
        raise SkippedRow("missing_text", row)
    text = row[text_field]
    if text is None:
        raise SkippedRow("null_text")
    if isinstance(text, bytes):  # a parquet file does not always say that its bytes are text
        return _checked(text)
    if not isinstance(text, str):
        raise SkippedRow("text_not_a_string")
    try:
        return text.encode("utf-8")
    except UnicodeEncodeError:
        raise SkippedRow("lone_surrogate") from None


def _checked(text: bytes) -> bytes:
    try:
        utf8.validate(text)
    except UnicodeDecodeError:
        raise SkippedRow("not_utf8") from None
    return text


class SkippedRows:
    """Counts the rows of a file, and those that were skipped.

    Attributes:
        rows: All of them.
        number: The skipped ones.
    """

    def __init__(self) -> None:
        self.rows = 0
        self.number = 0
        self._kinds: Counter[str] = Counter()
        self._first: dict[str, tuple[int, SkippedRow]] = {}

    def add(self, row: SkippedRow) -> None:
        """One more row, which was skipped."""
        self.rows += 1
        self.number += 1
        self._kinds[row.kind] += 1
        self._first.setdefault(row.kind, (self.rows, row))

    def refuse(self, file: str, limit: float) -> NoReturn:
        """Raise the DataError that says what is wrong with the rows and what can be done."""
        kind = self._kinds.most_common(1)[0][0]
        number, row = self._first[kind]
        fields = f" and has the fields {', '.join(map(str, row.fields[:12]))}" if row.fields else ""
        enough = -(-100 * self.number // self.rows) / 100
        raise DataError(
            f"{file}: {self.number} of {self.rows} rows have no usable text ({in_words(self._kinds)}), more than "
            f"data.max_skipped={limit:g} allows; the first is row {number}{fields}; "
            f"{_WAYS.get(kind, 'mend it')}, or leave them out with data.max_skipped={enough:g}"
        )


def skipped_rows(manifest: Mapping[str, Any]) -> str | None:
    """What a cache was made without, in a line; None where nothing was left out."""
    files = {name: kinds for split in manifest["splits"].values() for name, kinds in split.get("skipped", {}).items()}
    if not files:
        return None
    told = [f"{file} ({in_words(kinds)})" for file, kinds in list(files.items())[:_TOLD_FILES]]
    more = [f"{len(files) - _TOLD_FILES:,} more files"] if len(files) > _TOLD_FILES else []
    number = sum(sum(kinds.values()) for kinds in files.values())
    return f"{counted(number, 'row')} left out for want of a usable text: {', '.join([*told, *more])}"


def in_words(kinds: Mapping[str, int]) -> str:
    """Such as `3 not UTF-8, 1 not JSON`."""
    return ", ".join(f"{number:,} {KINDS.get(kind, kind)}" for kind, number in kinds.items())


LONG_STRING_BYTES = 1 << 20
# A bounded part of a string literal that does not end inside a character, an escape or a surrogate pair.
_CHUNK = re.compile(
    rb'(?:[^"\\]{1,256}[\x80-\xbf]{0,3}|\\u[dD][89abAB]\w\w\\u[dD][c-fC-F]\w\w|\\u\w{4}|\\.){1,256}', re.DOTALL
)


def extract_long_strings(source: bytes) -> tuple[bytes, dict[str, bytes]]:
    """Replace long string literals with placeholders.

    Returns:
        The shortened JSON, and the UTF-8 text of each placeholder. An invalid literal is reduced to its first invalid
        chunk, so the shortened JSON fails in the same way as the original.
    """
    parts, strings = list[bytes](), dict[str, bytes]()
    copied = position = 0
    while start := source.find(b'"', position) + 1:
        end = start
        while chunk := _CHUNK.match(source, end):
            end = chunk.end()
        position = end + 1
        if end - start < LONG_STRING_BYTES:
            continue
        placeholder, text = uuid.uuid4().hex, io.BytesIO()
        replacement = placeholder.encode()
        for chunk in _CHUNK.finditer(source, start, end):
            try:
                text.write(json.loads(f'"{chunk[0].decode()}"').encode())
            except ValueError:
                replacement = chunk[0]
                break
        strings[placeholder] = text.getvalue()
        parts += [source[copied:start], replacement]
        copied = end
    return b"".join([*parts, source[copied:]]), strings


def restore_long_strings(values: list[object], strings: dict[str, bytes]) -> None:
    """Replace placeholders in place, in the top-level fields of rows and of arrays of rows."""
    for value in values:
        for row in value if isinstance(value, list) else [value]:
            if isinstance(row, dict):
                row.update({key: strings.get(cell, cell) for key, cell in row.items() if isinstance(cell, str)})
