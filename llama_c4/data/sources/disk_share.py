"""Estimate how much of a file's size on disk a row takes up, so that files that compress differently end together.

The position in the file would be exact, but it depends on the readers' buffers and on interruptions.
"""

import io
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from typing import BinaryIO, NamedTuple

lazy from pyarrow import parquet

from llama_c4.data.sources.decompression import TABLE_CONTAINERS, HashedFile, decompress, detect_container
from llama_c4.data.sources.json_rows import SkippedRow, parse_line

PROBED_BYTES = 1 << 20
_CHUNK_BYTES = 1 << 12


class DiskShare(NamedTuple):
    """The bytes on disk per row, and per byte of `count_text_bytes`."""

    per_row: float = 0.0
    per_text_byte: float = 0.0


def count_text_bytes(row: object) -> int:
    """Count the bytes of all text fields of a row, as the file holds the unused fields too. Return at least 1."""
    values = row.values() if isinstance(row, dict) else [row]
    texts = [str(value) for value in values if isinstance(value, str | date)]  # `datasets` parses timestamps
    num_bytes = sum(len(text.encode(errors="replace")) for text in texts)
    return max(num_bytes, 1)


def estimate_disk_share(file: BinaryIO, name: str, size: int) -> DiskShare:
    """Use the number of rows of a parquet file, or else the text in the file's start."""
    head = file.read(_CHUNK_BYTES)
    container = detect_container(head)
    if container == "parquet":
        return DiskShare(per_row=size / max(parquet.read_metadata(file).num_rows, 1))
    if container in TABLE_CONTAINERS:
        return DiskShare(per_text_byte=1.0)

    head += file.read(PROBED_BYTES - len(head))
    content = b"".join(decompress_head(head, name))
    text_bytes = len(content) * _measure_text_fraction(content)
    return DiskShare(per_text_byte=len(head) / text_bytes if text_bytes else 1.0)


def _measure_text_fraction(content: bytes) -> float:
    """Measure how much of JSON Lines is text, and not keys, numbers or escapes. Return 1 for other formats."""
    if not content.startswith(b"{"):
        return 1.0
    text_bytes = 0
    line_bytes = 0
    for line in io.BytesIO(content):
        rows = parse_line(line)
        if not any(isinstance(row, SkippedRow) for row in rows):  # the last line is usually incomplete
            text_bytes += sum(map(count_text_bytes, rows))
            line_bytes += len(line)
    return text_bytes / line_bytes if text_bytes else 1.0


def decompress_head(head: bytes, name: str) -> Iterator[bytes]:
    """Yield the content of a file's first bytes."""
    probe = io.BytesIO(head)
    probe.name = name
    stream = decompress(HashedFile(probe), detect_container(head))
    with suppress(EOFError, OSError):  # the probe ends within the archive
        while chunk := stream.read(_CHUNK_BYTES):
            yield chunk
