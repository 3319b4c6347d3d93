"""Decode very long JSON strings directly to UTF-8; `json.loads` would hold two `str` copies of each."""

from __future__ import annotations

import io
import json
import re
import uuid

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
