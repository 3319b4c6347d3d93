"""Split a table file into a header and rows of text cells: CSV, TSV, Markdown, aligned text or JSON Lines."""

import csv
import json
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import DataError

_ALIGNED_DELIMITER = "  "
_DELIMITERS = ("\t", ";", ",", "|", _ALIGNED_DELIMITER)
_HEADER_SEARCH_LINES = 50
_MAX_LINE_CHARS = 1 << 22
_TO_ASCII = {0x2212: "-"} | {code + 0xFEE0: chr(code) for code in range(0x21, 0x7F)}  # minus sign, full-width forms
_EMPHASIS = re.compile(r"(\*{1,3}|_{1,3}|`)(?!\1)(.+)\1")
_INVISIBLE_CHARS = re.compile("\x1b\\[[0-9;]*m|[\u00ad\u200b\u200e\u200f\u2060\ufeff\x1a]")


class Row(NamedTuple):
    """The cells of a row and its line number in the file, from 1."""

    line: int
    cells: list[str]


def read_rows(path: Path, *, is_column: Callable[[str], bool], max_rows: int) -> tuple[list[Row], Row, list[Row]]:
    """Read the non-empty rows of a file or pipe, with whitespace and Unicode normalized.

    Args:
        path: The file or pipe.
        is_column: Returns True for a known column name. The header is the line with the most known names.
        max_rows: Limit on the rows below the header. Reading stops as soon as it is exceeded.

    Returns:
        The rows above the header, the header, and the rows below it.

    Raises:
        DataError: The file is unreadable, empty, malformed or too large.
    """
    lines = _read_lines(path)
    leading_lines = list(islice(lines, _HEADER_SEARCH_LINES))
    content_lines = [line for line in leading_lines if line.strip() and not line.startswith(("#", "//", "```"))]
    first_line = content_lines[0].strip() if content_lines else ""
    if first_line.startswith(("{", "[{")) or first_line == "[":
        numbered = ((number, line) for number, line in enumerate(chain(leading_lines, lines), 1) if line.strip())
        header, rows_below = _parse_json_lines(path, _collect_up_to(numbered, max_rows, path))
        return [], header, rows_below

    index, delimiter = _find_header(path, leading_lines, is_column)
    rows_above = []
    for number, line in enumerate(leading_lines[:index], 1):
        if line.strip(",; \t\n"):
            rows_above.append(Row(number, [_clean(line)]))

    rows = _split(path, chain(leading_lines[index:], lines), delimiter, offset=index)
    raw_header = next(rows)
    cleaned_rows = []
    for row in (raw_header, *_collect_up_to(rows, max_rows, path)):
        cleaned_rows.append(Row(row.line, [_clean(cell) for cell in row.cells]))
    header, *rows_below = cleaned_rows
    return rows_above, header, rows_below


def build_size_error(location: object, limit: int) -> DataError:
    """Build the error for a table above the size limit."""
    return DataError(
        f"{location}: the table has more than {limit:,} runs. Expected one row per run with its final loss; "
        "filter the table, or raise the limit with --max-table-runs N."
    )


def _collect_up_to[T](rows: Iterable[T], limit: int, path: Path) -> list[T]:
    collected: list[T] = []
    for row in rows:
        if len(collected) == limit:
            raise build_size_error(path, limit)
        collected.append(row)
    return collected


def _read_lines(path: Path) -> Iterator[str]:
    not_text = (
        f"{path} is not UTF-8 text. Save it as a text table in UTF-8; in a spreadsheet, choose the format 'CSV UTF-8'."
    )
    try:
        with path.open(encoding="utf-8-sig") as file:
            while line := file.readline(_MAX_LINE_CHARS):
                if "\0" in line:  # binary data, UTF-16 and UTF-32 can pass as UTF-8
                    raise DataError(not_text)
                if len(line) == _MAX_LINE_CHARS:
                    raise DataError(f"{path}: a line exceeds {_MAX_LINE_CHARS:,} characters. Write one run per line.")
                yield _INVISIBLE_CHARS.sub("", line)
    except UnicodeError:
        raise DataError(not_text) from None
    except OSError as error:
        raise DataError(f"{path} cannot be read ({error.strerror}). Check the path and its permissions.") from None


def _find_header(path: Path, lines: list[str], is_column: Callable[[str], bool]) -> tuple[int, str]:
    """Return the index of the header line and the delimiter."""
    scores = {}
    for index, line in enumerate(lines):
        for delimiter in _DELIMITERS:
            with suppress(DataError):  # a title, or the wrong delimiter
                for _, cells in _split(path, [line], delimiter):
                    names = {name for name in map(_clean, cells) if is_column(name)}
                    width = sum(any(map(str.isalnum, cell)) for cell in cells)
                    # Prefer more known names, then a line that splits at all, then an earlier line, then more cells.
                    scores[index, delimiter] = (len(names), width > 1, -index, width)
    if not scores:
        raise DataError(f"{path}: the table is empty. Expected a header such as recipe,seed,loss and one row per run.")
    return max(scores, key=lambda candidate: scores[candidate])


def _split(path: Path, lines: Iterable[str], delimiter: str, *, offset: int = 0) -> Iterator[Row]:
    if delimiter in (_ALIGNED_DELIMITER, "|"):
        separator = r"(?<!\\)\|" if delimiter == "|" else " {2,}"
        for number, line in enumerate(lines, offset + 1):
            if line.strip("|-: \t\n"):  # not a Markdown rule
                cells = re.split(separator, line.strip())
                yield Row(number, [_remove_emphasis(cell) for cell in cells])
        return

    # An unclosed quote swallows all later rows. To detect that, append a sentinel row and check that it stays separate.
    reader = csv.reader(chain(lines, ["\0"]), delimiter=delimiter, skipinitialspace=True)
    number = offset + 1
    try:
        for cells in reader:
            if cells == ["\0"]:
                return
            if cells and cells[-1].endswith("\0"):
                raise csv.Error("unclosed quote")
            if any(map(str.strip, cells)):
                yield Row(number, cells)
            number = offset + reader.line_num + 1
    except csv.Error as error:
        raise DataError(f"{path}, line {number}: invalid CSV ({error}). Check the quotes in this row.") from None


def _remove_emphasis(cell: str) -> str:
    """Remove the Markdown around a bold, italic or code cell."""
    while match := _EMPHASIS.fullmatch(cell.strip()):
        cell = match[2]
    return cell


def _parse_json_lines(path: Path, lines: list[tuple[int, str]]) -> tuple[Row, list[Row]]:
    records = {}
    for number, line in lines:
        try:
            record = json.loads(line, object_pairs_hook=_reject_repeated_keys)
            if not isinstance(record, dict):
                raise ValueError("not an object")
            if record and all(isinstance(value, dict) and "0" in value for value in record.values()):
                raise ValueError("it holds columns, not one run")
            records[number] = flatten_keys(record)
        except (ValueError, RecursionError) as error:
            raise DataError(
                f"{path}, line {number}: expected one JSON object per line ({error}). "
                "With pandas, use to_json(orient='records', lines=True)."
            ) from None

    keys = list(dict.fromkeys(chain.from_iterable(records.values())))
    first_line_number, _ = lines[0]
    header = Row(first_line_number, [_clean(key) for key in keys])
    rows = []
    for number, record in records.items():
        rows.append(Row(number, [format_cell(record.get(key)) for key in keys]))
    return header, rows


def _reject_repeated_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    record: dict[str, object] = {}
    for key, value in pairs:
        if key in record:
            raise ValueError(f"key {key!r} appears twice")
        record[key] = value
    return record


def format_cell(value: object) -> str:
    """Format a JSON value as a table cell; null is an empty cell."""
    if value is None:
        return ""
    return _clean(value) if isinstance(value, str) else json.dumps(value, separators=(",", ":"))


def _clean(cell: str) -> str:
    cell = _INVISIBLE_CHARS.sub("", cell)
    cell = unicodedata.normalize("NFC", cell).translate(_TO_ASCII)
    cell = " ".join(cell.split())
    # Spreadsheets, and `llama-c4 runs`, mark text with a leading apostrophe.
    return re.sub(r"^'(?=[-+=@\d][^']*$)", "", cell)
