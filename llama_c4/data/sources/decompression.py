"""Detect a file's container format from its first bytes, and decompress gzip, zstd, xz or bzip2 while hashing it."""

import bz2
import gzip
import hashlib
import io
import lzma
import re
from typing import Any, BinaryIO
lazy from compression import zstd

from llama_c4.config.errors import DataError
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)

_MAX_ZSTD_WINDOW_LOG = 31  # 2 GiB, as written by `zstd --long=31`; the default limit is 128 MiB
_CONTAINER_SIGNATURES = {
    "gzip": rb"\x1f\x8b",
    "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",  # a data frame or a skippable frame
    "xz": rb"\xfd7zXZ\x00",
    "bzip2": rb"BZh[1-9]",
    "parquet": rb"PAR1.*[\x00\x15]",  # unlike a text that starts with PAR1, Thrift headers have these bytes
    "arrow stream": rb"\xff\xff\xff\xff",
    "arrow file": rb"ARROW1\x00\x00",
}
TABLE_CONTAINERS = ("parquet", "arrow stream", "arrow file")
COMPRESSED_SUFFIXES = (".gz", ".zst", ".zstd", ".xz", ".bz2")


class HashedFile(io.RawIOBase):
    """A file that is hashed and counted as it is read."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._digest = hashlib.sha256()
        self.name = file.name
        self.num_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        data = self._file.read(len(buffer))
        buffer[: len(data)] = data
        self._digest.update(data)
        self.num_bytes += len(data)
        return len(data)

    def read_up_to(self, num_bytes: int | None) -> None:
        """Advance the hash to a byte offset, or to the end of the file if it is None."""
        while num_bytes is None or self.num_bytes < num_bytes:
            if not self.read(io.DEFAULT_BUFFER_SIZE):
                break

    def hexdigest(self) -> str:
        return self._digest.hexdigest()


class _ConcatenatedStreams(io.RawIOBase):
    """The content of all streams of an xz or bzip2 file.

    `LZMAFile` and `BZ2File` silently end at a later stream that is corrupt near its start, and at xz's padding.
    """

    def __init__(self, file: HashedFile, container: str) -> None:
        self._file = file
        self._is_xz = container == "xz"
        self._decompressor = lzma.LZMADecompressor() if self._is_xz else bz2.BZ2Decompressor()
        self._has_ended = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        data = b""
        while not data and not self._has_ended:
            compressed = b""
            if self._decompressor.eof:
                compressed = self._skip_padding() if self._is_xz else self._find_bzip2_stream()
                self._has_ended = not compressed
                self._decompressor = type(self._decompressor)()
            elif self._decompressor.needs_input:
                compressed = self._file.read(io.DEFAULT_BUFFER_SIZE)
                if not compressed:
                    raise EOFError("the file ends inside a compressed stream")
            data = self._decompressor.decompress(compressed, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def _skip_padding(self) -> bytes:
        """Return the start of the next xz stream, or nothing at the end of the file."""
        start = self._decompressor.unused_data.lstrip(b"\0")
        while not start and (chunk := self._file.read(io.DEFAULT_BUFFER_SIZE)):
            start = chunk.lstrip(b"\0")
        return start

    def _find_bzip2_stream(self) -> bytes:
        """Return the start of the next bzip2 stream, if any. Like `bzip2`, ignore other data with a warning."""
        start = self._decompressor.unused_data + self._file.read(len(b"BZh9"))
        if detect_container(start) == "bzip2" or b"BZh".startswith(start):  # the file may end inside the signature
            return start
        offset = self._file.num_bytes - len(start)
        problem = f"ignoring all data after byte {offset:,}, which is not bzip2"
        log_once(logger.warning, f"{self._file.name}: {problem}. If it is more than padding, download the file again.")
        return b""


class _ZstdStream(io.RawIOBase):
    """The content of a zstd file. As for gzip, corrupt data raises an OSError without an errno."""

    def __init__(self, file: HashedFile) -> None:
        try:
            window_log_max: int = zstd.DecompressionParameter.window_log_max
        except ImportError as error:  # only such files need this optional part of Python
            raise DataError(
                f"{file.name} is compressed with zstd, but this Python was built without libzstd. Decompress the file "
                "with `zstd -d --long=31`, or use another build of Python."
            ) from error
        self._stream = zstd.ZstdFile(file, options={window_log_max: _MAX_ZSTD_WINDOW_LOG})

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        try:
            return self._stream.readinto(buffer)
        except zstd.ZstdError as error:
            raise OSError(str(error)) from error


def detect_container(head: bytes) -> str | None:
    for kind, signature in _CONTAINER_SIGNATURES.items():
        if re.match(signature, head, re.DOTALL):
            return kind
    return None


def decompress(file: HashedFile, container: str | None) -> Any:
    if container == "gzip":
        return gzip.GzipFile(fileobj=file)
    if container in ("bzip2", "xz"):
        return io.BufferedReader(_ConcatenatedStreams(file, container))
    if container == "zstd":
        return _ZstdStream(file)
    return file


def strip_compression_suffix(name: str) -> str:
    """Remove compression suffixes such as `.gz` from a file name."""
    for ending in COMPRESSED_SUFFIXES:
        name = name.removesuffix(ending)
    return name
