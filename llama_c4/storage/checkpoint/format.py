"""The checkpoint file format: a `torch.save` payload, a JSON index, and a footer with checksums.

Format version 2 stores a single model (kind `ordinary`). Version 3 stores packed workers (kind `packed`) as flat
buffers with one row per worker, together with the layout that maps the buffers to parameters. Both versions have the
same structure:

    payload     a zip archive written by torch.save: {"index": {…}, "parts": {component name: state dict}}
    index       UTF-8 JSON with kind, header and progress; a copy of the payload's index that is readable without torch
    footer      64 bytes, little-endian:
                8 s   magic "LLAMAC4S"
                u32   format version
                u32   length of the index in bytes
                u64   length of the payload in bytes
                u32   CRC-32 of the index
                u32   CRC-32 of the 28 bytes of the footer before this field
                32 s  SHA-256 of everything before this field

`torch.load(path, weights_only=True)` reads the file directly, because a zip reader searches backward for the central
directory and ignores trailing data. The lengths in the footer are validated against the file size before they are used.
"""

import hashlib
import json
import os
import pickle
import struct
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, BinaryIO, cast

import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.atomic_io import atomic_write, explain_read_errors, explain_write_errors

KIND_ORDINARY = "ordinary"
KIND_PACKED = "packed"
FORMAT_VERSIONS = {KIND_ORDINARY: 2, KIND_PACKED: 3}
"""Checkpoint kind → format version."""

MAGIC = b"LLAMAC4S"
FOOTER_BYTES = 64
# A zip reader finds the archive's directory only if at most 64 KiB follow it; index and footer must stay below that.
MAX_INDEX_BYTES = 60_000

_FOOTER_FIELDS = struct.Struct("<8sIIQI")  # 28 bytes: magic, version, index length, payload length, CRC-32 of the index
_FOOTER_CRC = struct.Struct("<I")
_CHUNK_BYTES = 1 << 22
_ZIP_MAGIC = b"PK\x03\x04"
_OLDER_CHECKPOINT_HINT = "use an older checkpoint"
_FOREIGN_FILE = "has valid checksums but was not written by llama_c4"


class CorruptCheckpointError(CheckpointError):
    """A file is truncated, modified or not a checkpoint, so an older checkpoint should be used instead."""


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """The contents of a checkpoint file.

    Attributes:
        kind: `ordinary` for a single model, `packed` for the workers of decentralized training.
        header: Identifies the run; see `header.CheckpointHeader`.
        progress: The training progress: the counters `update`, `micro_step` and `sequences`.
        files: File name → SHA-256 (hex) of the companion files in the same folder.
        parts: The state dicts by component name, with tensors on the CPU. Empty if only the index was read.
    """

    kind: str
    header: Mapping[str, Any]
    progress: Mapping[str, int]
    files: Mapping[str, str]
    parts: Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class _Footer:
    version: int
    index_bytes: int
    payload_bytes: int
    index_crc: int
    sha256: bytes


def write_checkpoint(
    path: Path,
    state_dicts: Mapping[str, Any],
    *,
    header: Mapping[str, Any],
    progress: Mapping[str, int],
    kind: str = KIND_ORDINARY,
    files: Mapping[str, str] | None = None,
) -> None:
    """Atomically write a checkpoint file. `header`, `progress`, `kind` and `files` form its JSON index.

    Args:
        path: The file to write. Its folder must exist.
        state_dicts: Component name → nested dicts and lists of tensors, numbers, strings and None. Tensors are moved to
            the CPU, and views are copied so that their whole base storage is not saved.
        header: The metadata that identifies the run.
        progress: The counters `update`, `micro_step` and `sequences`.
        kind: `ordinary` for a single model, `packed` for the workers of decentralized training.
        files: File name → SHA-256 of the companion files in the same folder.
    Raises:
        ValueError: A state dict contains an unsupported type, or keys of a compiled module.
        TrainingError: The write failed (disk full, read-only, I/O error). No partial file remains.
    """
    fields = {"kind": kind, "header": dict(header), "progress": dict(progress), "files": dict(files or {})}
    index = json.dumps(fields, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()
    if len(index) > MAX_INDEX_BYTES:
        raise ValueError(f"the checkpoint index has {len(index)} bytes; at most {MAX_INDEX_BYTES} can be read back")
    plain = {name: to_plain(state_dict, key_path=name) for name, state_dict in state_dicts.items()}
    payload = {"index": json.loads(index), "parts": plain}
    with explain_write_errors(path, needed_bytes=count_tensor_bytes(payload)), atomic_write(path) as file:
        _write(file, payload, index, FORMAT_VERSIONS[kind])


def _write(file: BinaryIO, payload: Mapping[str, Any], index: bytes, version: int) -> None:
    writer = _HashingWriter(file)
    try:
        torch.save(payload, cast(BinaryIO, writer))
    except RuntimeError:
        # torch replaces a write error with a generic RuntimeError; raise the original OSError instead.
        if writer.error is None:
            raise
        raise writer.error from None
    payload_bytes = writer.count
    writer.write(index)
    fields = _FOOTER_FIELDS.pack(MAGIC, version, len(index), payload_bytes, zlib.crc32(index))
    writer.write(fields + _FOOTER_CRC.pack(zlib.crc32(fields)))
    file.write(writer.digest())


class _HashingWriter:
    """A file wrapper that hashes and counts the written bytes, and remembers the error of a failed write."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._hash = hashlib.sha256()
        self.count = 0
        self.error: OSError | None = None

    def write(self, data: Any) -> int:
        try:
            written = self._file.write(data)
        except OSError as error:
            self.error = error
            raise
        self._hash.update(data)
        self.count += written
        return written

    def flush(self) -> None:
        self._file.flush()

    def digest(self) -> bytes:
        return self._hash.digest()


def compact(tensor: Tensor) -> Tensor:
    """Return the tensor on the CPU with a storage of exactly its size, copying only if necessary."""
    tensor = tensor.detach().cpu().contiguous()
    is_view = tensor.untyped_storage().nbytes() != tensor.numel() * tensor.element_size()
    return tensor.clone() if is_view else tensor


def to_plain(value: Any, *, key_path: str, convert: Callable[[Tensor], Tensor] = compact) -> Any:
    """Convert a state dict to plain types and compact CPU tensors, which `torch.load(weights_only=True)` can read.

    Args:
        value: Nested mappings, lists and tuples of tensors, numbers, strings and None.
        key_path: The dotted path of `value`, for error messages.
        convert: Applied to each tensor.
    Raises:
        ValueError: A value has an unsupported type, or a key is neither str nor int or belongs to a compiled module.
    """
    if isinstance(value, Tensor):
        return convert(value)
    if isinstance(value, Mapping):
        return {
            _validate_key(key, key_path): to_plain(item, key_path=f"{key_path}.{key}", convert=convert)
            for key, item in value.items()
        }
    if isinstance(value, (list, tuple)):
        items = [to_plain(item, key_path=f"{key_path}.{index}", convert=convert) for index, item in enumerate(value)]
        return items if isinstance(value, list) else tuple(items)
    if value is None or type(value) in (bool, int, float, str):
        return value
    type_name = f"{type(value).__module__}.{type(value).__qualname__}"
    raise ValueError(f"{key_path} is a {type_name}; checkpoints support only plain types and tensors")


def _validate_key(key: Any, key_path: str) -> str | int:
    if type(key) not in (str, int):
        raise ValueError(f"{key_path} has the key {key!r}; checkpoint keys must be str or int")
    if isinstance(key, str) and "_orig_mod" in key:
        # Only a compiled model could load this state dict.
        raise ValueError(f"{key_path} has the key {key!r} of a compiled module; save the original module's state_dict")
    return key


def count_tensor_bytes(value: Any) -> int:
    """Sum the bytes of all tensors in nested dicts, lists and tuples, which approximates the checkpoint size."""
    if isinstance(value, Tensor):
        return value.numel() * value.element_size()
    if isinstance(value, Mapping):
        return sum(map(count_tensor_bytes, value.values()))
    if isinstance(value, (list, tuple)):
        return sum(map(count_tensor_bytes, value))
    return 0


def read_index(path: Path) -> Checkpoint:
    """Read only a checkpoint's index, without loading or verifying its tensors.

    Raises:
        CorruptCheckpointError: The file is not a checkpoint, or its size, footer or index is invalid.
        CheckpointError: The file is unreadable or has an unsupported format version.
    """
    with explain_read_errors(path), path.open("rb") as file:
        footer = _read_footer(file, path)
        index = _read_index(file, path, footer)
    return _build_checkpoint(path, index, version=footer.version)


def verify_checkpoint(path: Path) -> Checkpoint:
    """Verify the checksum of the whole file and return its index. Raises the errors of `read_checkpoint`."""
    with explain_read_errors(path), path.open("rb") as file:
        footer = _read_footer(file, path)
        index = _read_index(file, path, footer)
        _check_hash(file, path, footer)
    return _build_checkpoint(path, index, version=footer.version)


def read_checkpoint(path: Path) -> Checkpoint:
    """Verify and load a whole checkpoint. The global RNG state is not modified.

    Raises:
        CorruptCheckpointError: The file is truncated, modified or not a checkpoint.
        CheckpointError: The file is unreadable, has an unsupported format version, or was written by another program
            (for example, it contains pickled code).
    """
    verified = verify_checkpoint(path)
    try:
        # Always load to the CPU: torch rejects RNG states on any other device.
        payload = torch.load(path, map_location="cpu", weights_only=True)
    except (pickle.UnpicklingError, RuntimeError) as error:
        reason = str(error).splitlines()[0]
        raise CheckpointError(f"{path} {_FOREIGN_FILE} (torch.load failed: {reason})") from error
    if not isinstance(payload, dict) or not isinstance(payload.get("parts"), dict):
        raise CheckpointError(f"{path} {_FOREIGN_FILE} (the payload has no state dicts)")
    payload_index = _build_checkpoint(path, payload.get("index"), version=FORMAT_VERSIONS[verified.kind])
    if payload_index != verified:
        raise CheckpointError(f"{path} {_FOREIGN_FILE} (the payload does not match the index)")
    return replace(verified, parts=payload["parts"])


def _read_footer(file: BinaryIO, path: Path) -> _Footer:
    size = file.seek(0, os.SEEK_END)
    file.seek(max(0, size - FOOTER_BYTES))
    data = file.read(FOOTER_BYTES)
    file.seek(0)
    is_zip = file.read(len(_ZIP_MAGIC)) == _ZIP_MAGIC
    if not is_zip and not data.startswith(MAGIC):
        if size == 0:
            raise CorruptCheckpointError(f"{path}: checkpoint is empty; {_OLDER_CHECKPOINT_HINT}")
        raise CorruptCheckpointError(f"{path} is not a llama_c4 checkpoint (no torch archive and no footer)")
    if len(data) < FOOTER_BYTES or not data.startswith(MAGIC):
        raise CorruptCheckpointError(
            f"{path} is truncated or not a checkpoint (no footer after {size} bytes); {_OLDER_CHECKPOINT_HINT}"
        )

    _, version, index_bytes, payload_bytes, index_crc = _FOOTER_FIELDS.unpack_from(data)
    (footer_crc,) = _FOOTER_CRC.unpack_from(data, _FOOTER_FIELDS.size)
    if footer_crc != zlib.crc32(data[: _FOOTER_FIELDS.size]):
        raise CorruptCheckpointError(
            f"{path}: checkpoint is corrupt (footer checksum mismatch); {_OLDER_CHECKPOINT_HINT}"
        )
    if version not in FORMAT_VERSIONS.values():
        oldest = min(FORMAT_VERSIONS.values())
        newest = max(FORMAT_VERSIONS.values())
        relation = "newer" if version > newest else "older"
        raise CheckpointError(
            f"{path}: format version {version} is {relation} than the supported "
            f"versions ({oldest} to {newest}). Resume with the version of llama_c4 that wrote it "
            "(see environment.json)."
        )
    expected_size = index_bytes + payload_bytes + FOOTER_BYTES
    if size != expected_size:
        raise CorruptCheckpointError(
            f"{path}: checkpoint is corrupt ({size} bytes, expected {expected_size}); {_OLDER_CHECKPOINT_HINT}"
        )
    return _Footer(
        version=version,
        index_bytes=index_bytes,
        payload_bytes=payload_bytes,
        index_crc=index_crc,
        sha256=data[-hashlib.sha256().digest_size :],
    )


def _read_index(file: BinaryIO, path: Path, footer: _Footer) -> dict[str, Any]:
    file.seek(footer.payload_bytes)
    text = file.read(footer.index_bytes)
    if zlib.crc32(text) != footer.index_crc:
        raise CorruptCheckpointError(
            f"{path}: checkpoint is corrupt (index checksum mismatch); {_OLDER_CHECKPOINT_HINT}"
        )
    try:
        return json.loads(text)
    except ValueError as error:
        raise CheckpointError(f"{path} {_FOREIGN_FILE} (the index is not JSON)") from error


def _check_hash(file: BinaryIO, path: Path, footer: _Footer) -> None:
    hasher = hashlib.sha256()
    file.seek(0)
    remaining = footer.payload_bytes + footer.index_bytes + FOOTER_BYTES - len(footer.sha256)
    while remaining and (chunk := file.read(min(_CHUNK_BYTES, remaining))):
        hasher.update(chunk)
        remaining -= len(chunk)
    if hasher.digest() != footer.sha256:
        raise CorruptCheckpointError(
            f"{path}: checkpoint is corrupt (sha256 {hasher.hexdigest()[:16]}…, "
            f"expected {footer.sha256.hex()[:16]}…); {_OLDER_CHECKPOINT_HINT}"
        )


def _build_checkpoint(path: Path, index: Any, *, version: int) -> Checkpoint:
    try:
        checkpoint = Checkpoint(
            kind=index["kind"], header=index["header"], progress=index["progress"], files=index["files"], parts={}
        )
    except (KeyError, TypeError) as error:
        raise CheckpointError(f"{path} {_FOREIGN_FILE} (its metadata is incomplete)") from error
    if FORMAT_VERSIONS.get(checkpoint.kind) != version:
        raise CheckpointError(f"{path} {_FOREIGN_FILE} (kind {checkpoint.kind} in a file of format version {version})")
    return checkpoint
