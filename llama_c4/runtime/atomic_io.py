"""Atomic file writes: write a temporary file in the same folder, fsync it, rename it, then fsync the folder.

A process that is killed at any point leaves the old file (or no file) and possibly a temporary file, which the next
process to lock the folder removes. All persistent output goes through this module: checkpoints, exports, run records,
token caches and reports.
"""

import errno
import json
import os
import shutil
import traceback
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, BinaryIO

from llama_c4.config.errors import PATH_ERRNOS, CheckpointError, TrainingError, is_reraised, raise_if_disk_failure
from llama_c4.config.formatting import format_bytes
from llama_c4.log import is_standard_library
from llama_c4.runtime.file_lock import lock_file
from llama_c4.runtime.file_lookup import exists

TEMP_SUFFIX = ".partial"
DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
UNWRITABLE_ERRNOS = (*DISK_FULL_ERRNOS, errno.EROFS, errno.EACCES)
"""Error numbers for a full disk, an exceeded quota, a read-only file system and a missing permission."""


def get_temp_path(path: Path) -> Path:
    """Return the hidden temporary path next to `path`. The name can be fixed because a folder has only one writer."""
    return path.with_name(f".{path.name}{TEMP_SUFFIX}")


@contextmanager
def atomic_write(path: Path, *, durable: bool = True) -> Iterator[BinaryIO]:
    """Open a temporary file that replaces `path` when the block exits without an exception.

    Args:
        path: The file to write.
        durable: fsync the file and its folder, so that the file survives a power failure as well as a killed process.

    Raises:
        OSError: The write failed. The temporary file is removed and `path` is unchanged.
    """
    temp_path = get_temp_path(path)
    try:
        with temp_path.open("wb") as file:
            yield file
            if durable:
                flush_to_disk(file)
        temp_path.replace(path)
    except BaseException:
        temp_path.unlink(missing_ok=True)
        raise
    if durable:
        sync_folder(path.parent)


def atomic_write_files(contents: Mapping[Path, bytes]) -> None:
    """Write a group of related files, replacing none of them if a write fails.

    All temporary files are written first, so errors such as a full disk occur before any file is replaced. If the
    process is killed between the renames, every file is complete, but the later files keep their old content.

    Args:
        contents: Path → content. Put the file that refers to the others last. A missing folder is created if its parent
            exists.

    Raises:
        OSError: A write failed. The files are unchanged, and newly created folders are removed.
    """
    folders = list(dict.fromkeys(path.parent for path in contents))
    new_folders = [folder for folder in folders if not folder.exists()]
    temp_paths = {path: get_temp_path(path) for path in contents}
    try:
        for folder in new_folders:
            folder.mkdir()
        for path, content in contents.items():
            if path.is_dir():
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
            with temp_paths[path].open("wb") as file:
                file.write(content)
                flush_to_disk(file)
        for path, temp_path in temp_paths.items():
            temp_path.replace(path)
    except BaseException:
        for temp_path in temp_paths.values():
            with suppress(OSError):
                temp_path.unlink()
        for folder in new_folders:
            with suppress(OSError):
                folder.rmdir()
        raise
    for folder in folders:
        sync_folder(folder)


@contextmanager
def atomic_folder(path: Path) -> Iterator[Path]:
    """Create a temporary folder that is renamed to `path` when the block exits without an exception.

    Raises:
        FileExistsError: `path` already exists. An existing folder is never replaced.
        OSError: A write failed. The temporary folder is removed.
    """
    if exists(path):
        raise FileExistsError(f"{path} already exists and will not be overwritten")
    temp_path = get_temp_path(path)
    shutil.rmtree(temp_path, ignore_errors=True)
    try:
        temp_path.mkdir(parents=True)
        yield temp_path
        sync_folder(temp_path)
        temp_path.rename(path)
    except BaseException:
        shutil.rmtree(temp_path, ignore_errors=True)
        raise
    sync_folder(path.parent)


def make_folder(path: Path) -> None:
    """Create a folder, unless it exists, and fsync its parent. The parent must exist."""
    if not path.is_dir():
        path.mkdir(exist_ok=True)
        sync_folder(path.parent)


def move(path: Path, target: Path) -> None:
    """Durably rename an already synced file or folder within its parent folder."""
    path.rename(target)
    sync_folder(target.parent)


def flush_to_disk(file: IO[bytes]) -> None:
    """Flush an open file's buffer and fsync the file."""
    file.flush()
    os.fsync(file.fileno())


def sync_file(path: Path) -> None:
    """fsync a file that another library has written and closed."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_folder(path: Path) -> None:
    """fsync a folder, so that a rename in it survives a power failure."""
    sync_file(path)


def remove_temp_files(folder: Path) -> None:
    """Remove the temporary files and folders that killed writers left in a folder (not recursively)."""
    leftovers = sorted(folder.glob(f".*{TEMP_SUFFIX}")) if folder.is_dir() else []
    for leftover in leftovers:
        if leftover.is_dir() and not leftover.is_symlink():
            shutil.rmtree(leftover)
        else:
            leftover.unlink()


def find_unused_path(path: Path, *, label: str) -> Path:
    """Return the first unused name of `NAME.LABEL-1`, `NAME.LABEL-2`, …"""
    number = 1
    while exists(target := path.with_name(f"{path.name}.{label}-{number}")):
        number += 1
    return target


def move_aside(path: Path, *, label: str) -> Path:
    """Rename a file or folder to the result of `find_unused_path`, and return the new path."""
    target = find_unused_path(path, label=label)
    move(path, target)
    return target


def write_json(path: Path, value: Any) -> None:
    """Atomically write strict JSON (no NaN or Infinity).

    Raises:
        ValueError: A number is not finite. Convert such values with `storage.metrics.records.to_strict` first.
        TrainingError: The file cannot be written.
    """
    write_text(path, format_strict_json(value))


def format_strict_json(value: Any, *, sort_keys: bool = False) -> str:
    """Serialize a value as indented, strict JSON. Raises ValueError if a number is not finite."""
    return json.dumps(value, indent=2, allow_nan=False, ensure_ascii=False, sort_keys=sort_keys) + "\n"


def write_text(path: Path, text: str) -> None:
    """Write a text file in UTF-8, atomically.

    Raises:
        TrainingError: The file cannot be written.
    """
    data = text.encode()
    try:
        with atomic_write(path) as file:
            file.write(data)
    except OSError as error:
        message = describe_write_error(path, error, needed_bytes=len(data))
        raise TrainingError(message + _format_disk_full_hint(error)) from error


def append_json_line(path: Path, line: Mapping[str, Any]) -> None:
    """Durably append one line of strict JSON, after truncating any incomplete line that a killed writer left.

    Concurrent writers are serialized if the file system supports locks.

    Raises:
        TrainingError: The file cannot be written.
    """
    data = json.dumps(line, allow_nan=False, ensure_ascii=False).encode() + b"\n"
    try:
        with path.open("ab+") as file:
            with suppress(OSError):
                lock_file(file.fileno(), wait=True)
            file.seek(0)
            complete_bytes = file.read().rfind(b"\n") + 1
            file.truncate(complete_bytes)
            file.write(data)
            flush_to_disk(file)
    except OSError as error:
        message = describe_write_error(path, error, needed_bytes=len(data))
        raise TrainingError(message + _format_disk_full_hint(error)) from error


def read_json(path: Path) -> Any:
    """Read a JSON file written by `write_json`.

    Raises:
        CheckpointError: The file is missing or is not valid JSON.
        OSError: The disk has failed.
    """
    try:
        with explain_read_errors(path):
            return json.loads(path.read_bytes())
    except ValueError as error:
        raise CheckpointError(
            f"{path} is not valid JSON ({error}). It was modified after llama_c4 wrote it; restore the original."
        ) from error


@contextmanager
def explain_read_errors(path: Path) -> Iterator[None]:
    """Convert an OSError to a CheckpointError that names `path`, unless the disk has failed."""
    try:
        yield
    except OSError as error:
        raise_if_disk_failure(error, path)
        raise CheckpointError(f"{path} cannot be read ({error.strerror})") from error


@contextmanager
def explain_write_errors(path: Path, *, needed_bytes: int = 0) -> Iterator[None]:
    """Convert an OSError to a TrainingError that names `path`; see `describe_write_error`."""
    try:
        yield
    except OSError as error:
        raise TrainingError(describe_write_error(path, error, needed_bytes=needed_bytes)) from error


def describe_write_error(path: Path, error: OSError, *, needed_bytes: int) -> str:
    """Format a write error. For a full disk, include the free space and, if known, the required space."""
    reason = f"{path} cannot be written ({error.strerror or error})"
    if error.errno != errno.ENOSPC:  # the free space is irrelevant to other errors
        return reason
    try:
        free_text = format_bytes(shutil.disk_usage(path.parent).free)
    except OSError:  # the parent folder is missing too
        return reason
    needed_text = f"about {format_bytes(needed_bytes)} needed, " if needed_bytes else ""
    return f"{reason}; {needed_text}{free_text} free"


def _format_disk_full_hint(error: OSError) -> str:
    return "; free some space and run the same command again" if error.errno in DISK_FULL_ERRNOS else ""


@contextmanager
def explain_disk_errors() -> Iterator[None]:
    """Convert an OSError that comes from the state of a file system to a TrainingError, which needs no traceback."""
    try:
        yield
    except FileNotFoundError, FileExistsError:  # usually a mistake in the code
        raise
    except OSError as error:
        is_disk_error = error.filename is not None or error.errno in (*UNWRITABLE_ERRNOS, errno.EIO, errno.ESTALE)
        if not is_disk_error or error.errno is None or is_reraised(error):  # urllib's errors have a URL but no number
            raise
        raise TrainingError(describe_disk_error(error)) from error


def describe_disk_error(error: OSError) -> str:
    """Format the error of a file operation, with a hint on how to fix it, and the user's line if it was theirs."""
    prefix = f"{error.filename} " if error.filename else "a file "
    location = _locate_user_code(error)
    if error.errno in DISK_FULL_ERRNOS:
        return f"{prefix}cannot be written ({error.strerror}){_format_disk_full_hint(error)}{location}"
    hint = "check its disk or file server, and run the same command again"
    if location and error.errno not in (errno.EIO, errno.ESTALE):
        hint = "check your code"
    elif error.errno in (*PATH_ERRNOS, errno.EROFS):
        hint = "choose another path or change its permissions"
    return f"{prefix}cannot be accessed ({error.strerror}); {hint}{location}"


def _locate_user_code(error: OSError) -> str:
    """Format the user's line that has caused an error, as in ` (probe.py, line 7)`; empty if this package has."""
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        file = Path(frame.filename)
        if file.is_relative_to(Path(__file__).parents[1]):
            break
        if not is_standard_library(frame.filename) and "-packages/" not in frame.filename:  # site- or dist-packages
            return f" ({file.name}, line {frame.lineno})"
    return ""
