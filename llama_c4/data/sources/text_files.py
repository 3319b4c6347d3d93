"""The texts of local files, packed or not, in any encoding that names itself: the one place that reads them.

The first bytes determine the format. Gzip, zstd, xz and bzip2 are unpacked; parquet, Arrow and JSON are rows; a
byte-order mark names UTF-8, UTF-16 or UTF-32. All else is UTF-8, or an error that names the file.
"""

from __future__ import annotations

import bz2
import errno
import glob
import gzip
import hashlib
import io
import itertools
import json
import lzma
import re
import stat
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, cast

from llama_c4.config.errors import DataError
from llama_c4.data.sources.documents import Document, Reading, SourceFile
from llama_c4.data.sources.json_rows import SkippedRow, text_of_value, values_of_line
from llama_c4.data.sources.plain_text import split_documents
from llama_c4.data.sources.utf8 import concatenate

_LINE_BUFFER_BYTES = 1 << 20
_HEAD_BYTES = 1024
_PARQUET_ROWS = 256
_PACKED = {
    b"\x1f\x8b": "gzip",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"\xfd7zXZ\x00": "xz",
    b"BZh": "bzip2",
    b"PAR1": "parquet",
    b"\xff\xff\xff\xff": "arrow stream",
    b"ARROW1\0\0": "arrow file",
}
_COMPRESSED_NAMES = (".gz", ".zst", ".zstd", ".xz", ".bz2")
_PACKED_NAMES = (*_COMPRESSED_NAMES, ".parquet", ".arrow")
_ROW_NAMES = (".json", ".jsonl", ".ndjson", ".parquet", ".arrow")
_ROWS_BEGIN = re.compile(rb"\s*(\{\s*(\"|$)|\[\s*(\{|$))")
_FOREIGN = {
    b"version https://git-lfs": "a Git LFS pointer and not the file itself; run `git lfs pull`",
    b"PK\x03\x04": "a zip archive or an office document; unpack it, or save its text",
    b"%PDF": "a PDF; save its text",
}
_OTHERS = "; other files can be named by a glob, data.files='FOLDER/**/*.txt'"


@dataclass(frozen=True)
class TextForm:
    """How texts stand in files.

    Attributes:
        field: Where the text of a row stands.
        plain: Whether a file without rows is plain text, and a document; else its lines are bad rows.
        separator, legacy: See `plain_text.split_documents`.
    """

    field: str = "text"
    plain: bool = False
    separator: str | None = None
    legacy: bool = False


@contextmanager
def readable(place: Path | str) -> Iterator[None]:
    """What cannot be read becomes a DataError that names the file and the way out."""
    try:
        yield
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        # An archive's checksum stands at its end: what came before looked good and is worth nothing.
        if getattr(error, "errno", None) is None:
            raise DataError(_corrupt(place, error)) from error
        raise DataError(
            f"{cast('OSError', error).filename or place}: cannot be read ({cast('OSError', error).strerror or error}); "
            "make it a file that you may read, or name others by data.files and data.validation_files"
        ) from error


def _corrupt(place: Path | str, reason: object) -> str:
    return (
        f"{place}: the archive is truncated or corrupt ({reason}); fetch the file again, then run the same command: "
        "it continues after the last complete shard"
    )


def find_files(place: str) -> list[Path]:
    """The files of a folder at any depth but hidden ones, a file, or those of a glob; shard 2 comes before shard 10."""
    path = Path(place).expanduser()
    if _is_file(path):
        return [path]
    pattern = f"{glob.escape(str(path))}/**" if path.is_dir() else str(path)
    found = [Path(name) for name in glob.glob(pattern, recursive=True)]  # noqa: PTH207
    return sorted(filter(_is_file, found), key=_numeric_order)


def _is_file(path: Path) -> bool:
    """Raise DataError for an inaccessible path, for which `Path.is_file` returns False since Python 3.14."""
    with readable(path):
        try:
            return stat.S_ISREG(path.stat().st_mode)
        except ValueError:  # a null byte in the name
            return False
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                return False
            raise


def _numeric_order(path: Path) -> list[tuple[int, int, str]]:
    """Sort key that takes runs of digits as numbers."""
    parts = re.split(r"(\d+)", str(path))
    return [(1, int(part), part) if part.isdigit() else (0, 0, part) for part in parts]


def check_file(path: Path, form: TextForm) -> None:
    """Raise DataError if the first bytes of a file tell that it holds no texts; the last one is read after hours."""
    with readable(path), path.open("rb") as file:
        head = file.read(_HEAD_BYTES)
    if form.plain and uncompressed_name(path.name).endswith((".csv", ".tsv")):
        raise DataError(f"{path}: is a table; save it as parquet or JSON lines, or use data=hub{_OTHERS}")
    if path.suffix == ".bin" and b"\0" in head and not _packing(head):
        raise DataError(f"{path}: is neither text nor a known archive; for token files use data=tokens{_OTHERS}")
    if not _packing(head):
        _check_head(path, head, form)


def documents_of_files(
    files: Sequence[tuple[str, Path]], reading: Reading, form: TextForm
) -> Generator[Document, None, None]:
    """The documents of files in their order.

    Args:
        files: Name for the records, and place.
        reading: Is kept up to date.
        form: How the texts stand in them.
    Raises:
        DataError: A file is truncated, corrupt or in an unknown encoding (what stood before the damage was handed out
            already), cannot be read, or has too many rows without a text.
    """
    total = sum(path.stat().st_size for _, path in files) or 1
    before = 0
    for name, path in files:
        with readable(path), path.open("rb") as raw:
            reading.seen = reading.seen.begin(SourceFile(name, path.stat().st_size))
            file = _HashedFile(raw)
            for value in _values(path, file, form):
                reading.fraction = (before + file.num_bytes) / total
                try:
                    text = value if isinstance(value, bytes) else text_of_value(value, form.field)
                except SkippedRow as row:
                    reading.skip(name, row)
                    continue
                yield reading.take(text)
            reading.end_file(name)
            file.read_up_to(None)
        reading.seen = reading.seen.finish(file.hexdigest())
        before += file.num_bytes
    reading.fraction = 1.0


class _HashedFile(io.RawIOBase):
    """A file that is hashed and counted as it is read."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._digest = hashlib.sha256()
        self.num_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, place: bytearray) -> int:  # type: ignore[override]
        data = self._file.read(len(place))
        place[: len(data)] = data
        self._digest.update(data)
        self.num_bytes += len(data)
        return len(data)

    def read_up_to(self, num_bytes: int | None) -> None:
        """Read on to a place, or to the end, for the hash alone."""
        place = bytearray(_LINE_BUFFER_BYTES)
        while (num_bytes is None or self.num_bytes < num_bytes) and self.readinto(place):
            pass

    def hexdigest(self) -> str:
        return self._digest.hexdigest()


def _packing(head: bytes) -> str | None:
    return next((kind for magic, kind in _PACKED.items() if head.startswith(magic)), None)


def _check_head(path: Path, head: bytes, form: TextForm) -> None:
    """Raise DataError for what is neither packed nor text."""
    what = next((what for magic, what in _FOREIGN.items() if head.startswith(magic)), None)
    if path.name.endswith(_PACKED_NAMES):
        raise DataError(_corrupt(path, what or ("it begins as no known archive does" if head else "it has 0 bytes")))
    if what is None and not head and (not form.plain or path.name.endswith(_ROW_NAMES)):
        what = "empty; fetch it again, or remove it"
    if what is None and b"\0" in head and json.detect_encoding(head[:4]) == "utf-8":
        what = "neither text nor a known archive"
    if what is not None:
        raise DataError(f"{path}: is {what}{_OTHERS}")


def _values(path: Path, file: _HashedFile, form: TextForm) -> Iterator[object]:
    """The rows of a file as JSON values, bad ones as `SkippedRow`; plain texts as bytes."""
    with path.open("rb") as beginning:
        head = beginning.read(_HEAD_BYTES)
    packing = _packing(head)
    if packing in ("parquet", "arrow stream", "arrow file"):
        yield from _table_rows(path, file, packing, form.field)
        return
    if packing is None:
        _check_head(path, head, form)
    stream = io.BufferedReader(_unpacked(file, packing), _LINE_BUFFER_BYTES)
    if packing and not stream.peek(1):
        raise DataError(f"{path}: is an archive of an empty file; fetch it again, or remove it{_OTHERS}")
    lines = _utf8_lines(path, stream)
    first = next((line for line in lines if form.plain or line.strip()), b"")
    if form.plain and not _begins_rows(path, first):
        yield from split_documents(path, itertools.chain([first], lines), form.separator, legacy=form.legacy)
    elif first.lstrip()[:1] == b"[" or first.strip() == b"{":  # one value over many lines
        values = values_of_line(concatenate(itertools.chain([first], lines)))
        yield from values[0] if len(values) == 1 and isinstance(values[0], list) else values
    else:
        for line in itertools.chain([first], lines):
            if line.strip():
                yield from values_of_line(line)


def _unpacked(file: _HashedFile, packing: str | None) -> Any:
    if packing == "gzip":
        return gzip.GzipFile(fileobj=file)
    if packing == "bzip2":
        return bz2.BZ2File(cast("Any", file))
    if packing == "xz":
        return lzma.LZMAFile(cast("Any", file))
    if packing == "zstd":
        import pyarrow

        return pyarrow.CompressedInputStream(pyarrow.PythonFile(file, mode="r"), "zstd")
    return file


def _utf8_lines(path: Path, stream: io.BufferedReader[Any]) -> Iterator[bytes]:
    """Lines that end in a line feed and in nothing else, so that U+2028 or U+0085 in a text cuts nothing."""
    head = stream.peek(_HEAD_BYTES)[:_HEAD_BYTES]
    encoding = json.detect_encoding(head[:4])
    if encoding == "utf-8-sig":
        stream.read(3)
    if encoding.startswith("utf-8"):
        if b"\0" in head:
            raise DataError(f"{path}: holds neither text nor rows")
        yield from _whole_lines(partial(stream.readline, _LINE_BUFFER_BYTES))
        return
    try:
        decoded = io.TextIOWrapper(stream, encoding, newline="\n")
        yield from _whole_lines(lambda: decoded.readline(_LINE_BUFFER_BYTES).encode())
    except UnicodeError as error:
        raise DataError(f"{path}: begins as {encoding.upper()} and is none ({error}); write it as UTF-8") from None


def _whole_lines(read_fragment: Callable[[], bytes]) -> Iterator[bytes]:
    """Assemble lines from bounded reads; an unbounded `readline` holds a long line twice."""

    def fragments(fragment: bytes) -> Iterator[bytes]:
        yield fragment
        while not fragment.endswith(b"\n") and (fragment := read_fragment()):
            yield fragment

    while first := read_fragment():
        yield first if first.endswith(b"\n") else concatenate(fragments(first))


def _begins_rows(path: Path, first: bytes) -> bool:
    return has_row_suffix(path.name) or _ROWS_BEGIN.match(first) is not None


def has_row_suffix(name: str) -> bool:
    """Check whether a file name indicates JSON, parquet or Arrow rows."""
    return uncompressed_name(name).endswith(_ROW_NAMES)


def uncompressed_name(name: str) -> str:
    """Remove compression suffixes such as `.gz` from a file name."""
    for ending in _COMPRESSED_NAMES:
        name = name.removesuffix(ending)
    return name


def _record_batches(path: Path, kind: str, text_field: str) -> Iterator[tuple[Any, float]]:
    """Yield the record batches of a parquet or Arrow file, each with the fraction of the file read so far."""
    import pyarrow
    from pyarrow import ipc, parquet

    with pyarrow.OSFile(str(path)) as source:
        if kind == "parquet":
            table, done = parquet.ParquetFile(source), 0
            columns = [text_field] if table.schema_arrow.names.count(text_field) == 1 else None
            for batch in table.iter_batches(_PARQUET_ROWS, columns=columns):
                done += batch.num_rows
                yield batch, done / table.metadata.num_rows
        elif kind == "arrow stream":
            for batch in ipc.open_stream(source):
                yield batch, source.tell() / source.size()
        else:
            reader = ipc.open_file(source)
            for index in range(reader.num_record_batches):
                yield reader.get_batch(index), (index + 1) / reader.num_record_batches


def _table_rows(path: Path, file: _HashedFile, kind: str, text_field: str) -> Iterator[object]:
    import pyarrow

    size = path.stat().st_size
    try:
        for batch, fraction in _record_batches(path, kind, text_field):
            names = batch.schema.names
            if names.count(text_field) > 1:
                raise DataError(f"{path}: has several columns {text_field}; write it with one of them")
            if text_field in names:
                yield from batch.select([text_field]).to_pylist()
            else:
                yield from itertools.repeat(SkippedRow("missing_text", names), batch.num_rows)
            file.read_up_to(int(size * fraction))
    except UnicodeDecodeError as error:
        raise DataError(f"{path}: holds text that is not UTF-8 ({error}); write it as UTF-8") from None
    except pyarrow.ArrowException as error:
        raise DataError(_corrupt(path, error)) from error
