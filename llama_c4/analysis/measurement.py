"""The `Measurement` protocol, for one kind of analysis of one checkpoint, and the functions that run it.

A measurement is split into parts: resumable work units, each with a folder that stores its progress. A process claims
a part by locking its folder, and the lock is released if the process dies. The same command can therefore be started on
any number of machines at any time. An interrupted part resumes from its last save.
"""

import hashlib
import json
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from llama_c4.config.errors import CheckpointError
from llama_c4.dynamics.recording.progress import ResumeState
from llama_c4.runtime.atomic_io import atomic_write, explain_write_errors, read_json, write_json
from llama_c4.runtime.file_lookup import exists
from llama_c4.runtime.folder_lock import try_lock
from llama_c4.runtime.progress_counter import count_progress
from llama_c4.storage.checkpoint.format import read_checkpoint, write_checkpoint
from llama_c4.storage.metrics.records import to_strict

PROGRESS_FILE = "progress.json"
SEARCH_FILE = "search.pt"
SAVE_SECONDS = 30.0


@contextmanager
def _try_lock_folder(folder: Path) -> Iterator[bool]:
    """Create a folder if needed and try to lock it. Yields False if another process holds the lock.

    Raises:
        CheckpointError: The folder cannot be created or locked.
    """
    make_result_folder(folder)
    with try_lock(folder) or nullcontext() as lock:
        yield lock is not None


def make_result_folder(folder: Path) -> None:
    """Create a result folder if needed, raising `CheckpointError` on failure."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CheckpointError(
            f"{folder}: cannot create the folder ({error.strerror}). Analysis results are saved inside the run folder, "
            "so it must be writable."
        ) from error


class Part:
    """Saved progress of one part, as JSON values. Only the process that holds the lock may write it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._last_save_time = time.monotonic()

    def read(self) -> dict[str, Any]:
        """Return the last saved progress, or {} if there is none. Needs no lock."""
        path = self._folder / PROGRESS_FILE
        progress: dict[str, Any] = read_json(path) if exists(path) else {}
        return progress

    def try_lock(self) -> AbstractContextManager[bool]:
        """Try to lock the part. The context manager yields False if another process holds the lock."""
        return _try_lock_folder(self._folder)

    @contextmanager
    def open_search_state(self) -> Iterator[ResumeState]:
        """Yield the state dict of an iterative solver such as Lanczos, restored if an interrupted process saved it.

        The state can be gigabytes, so it is written only on an interrupt. A killed process saves nothing.

        Raises:
            TrainingError: The state cannot be written.
        """
        path = self._folder / SEARCH_FILE
        state: ResumeState = read_checkpoint(path).parts["search"] if exists(path) else {}
        try:
            yield state
        except KeyboardInterrupt, SystemExit:
            write_checkpoint(path, {"search": state}, header={}, progress={})
            if state:
                count_progress()
            raise
        path.unlink(missing_ok=True)

    def save(self, progress: dict[str, Any], *, is_done: bool) -> None:
        """Save the progress, at most once every `SAVE_SECONDS` unless the part is done."""
        if is_done or time.monotonic() - self._last_save_time > SAVE_SECONDS:
            write_json(self._folder / PROGRESS_FILE, progress)
            count_progress()
            self._last_save_time = time.monotonic()


@dataclass(frozen=True)
class MeasurementResult:
    """Final result of a measurement.

    Attributes:
        scalars: Values keyed by `group/name`, with any standard error under `group/name_error`.
        arrays: Arrays keyed by `group/name`.
    """

    scalars: Mapping[str, Any]
    arrays: Mapping[str, np.ndarray] = field(default_factory=dict)


PartProgress = Mapping[str, Any]
"""Saved progress of a part, as JSON values; initially empty."""


class Measurement(Protocol):
    """One analysis of one checkpoint."""

    @property
    def name(self) -> str:
        """Prefix of the measurement's file names."""

    @property
    def settings(self) -> Mapping[str, Any]:
        """JSON values of all settings that affect the result, other than the weights and the run's config."""

    @property
    def parts(self) -> Sequence[str]:
        """Names of the measurement's parts."""

    def run(self, name: str, part: Part) -> None:
        """Compute the remaining work of a part, saving progress periodically."""

    def collect(self, progress: Mapping[str, PartProgress]) -> MeasurementResult | None:
        """Combine the saved progress of all parts into the result. Returns None if any part is unfinished."""


def run_measurement(measurement: Measurement, folder: Path, metadata: Mapping[str, Any]) -> Path | None:
    """Run all unfinished parts of a measurement that no other process has locked, then merge the results.

    The result is `NAME_IDENTITY.json`, with arrays in a matching `.npz`. The identity hashes everything that affects
    the result, so different settings or weights never overwrite an existing file.

    Args:
        measurement: The measurement to run.
        folder: Output folder.
        metadata: Leading fields of the JSON result, which identify the checkpoint, its weights and the run's settings.

    Returns:
        The path of the result, or None if other processes are still working on parts.
    """
    if not _build_result_path(measurement, folder, metadata).exists():
        for name in measurement.parts:
            run_part(measurement, name, folder, metadata)
    return merge_parts(measurement, folder, metadata)


def run_part(measurement: Measurement, name: str, folder: Path, metadata: Mapping[str, Any]) -> bool:
    """Finish one part. Returns False if another process has locked it."""
    parts_dir = _build_result_path(measurement, folder, metadata).with_suffix(".parts")
    part = Part(parts_dir / name)
    with part.try_lock() as acquired:
        if acquired:
            measurement.run(name, part)
    return acquired


def merge_parts(measurement: Measurement, folder: Path, metadata: Mapping[str, Any]) -> Path | None:
    """Merge all parts and write the result. Returns its path, or None if other processes are not finished."""
    result_path = _build_result_path(measurement, folder, metadata)
    if result_path.exists():
        return result_path

    parts_dir = result_path.with_suffix(".parts")
    progress = {name: Part(parts_dir / name).read() for name in measurement.parts}
    result = measurement.collect(progress)
    if result is None:
        return None

    record = {
        "kind": measurement.name,
        "identity": _compute_identity(measurement, metadata),
        **metadata,
        **to_strict(result.scalars),
    }
    with _try_lock_folder(parts_dir) as acquired:  # several processes may finish at once
        if acquired and not result_path.exists():
            _write_result(result_path, {**record, "settings": dict(measurement.settings)}, result.arrays)
    return result_path if result_path.exists() else None


def _build_result_path(measurement: Measurement, folder: Path, metadata: Mapping[str, Any]) -> Path:
    identity = _compute_identity(measurement, metadata)
    return folder / f"{measurement.name}_{identity[:8]}.json"


def _write_result(result_path: Path, record: Mapping[str, Any], arrays: Mapping[str, np.ndarray]) -> None:
    """Write the arrays before the JSON record, whose existence marks the result as complete."""
    if arrays:
        path = result_path.with_suffix(".npz")
        num_bytes = sum(array.nbytes for array in arrays.values())
        with explain_write_errors(path, needed_bytes=num_bytes), atomic_write(path) as file:
            np.savez(file, **arrays)  # type: ignore[arg-type]
    write_json(result_path, record)
    count_progress()


def _compute_identity(measurement: Measurement, metadata: Mapping[str, Any]) -> str:
    """Compute the SHA-256 hex digest of everything that affects the result, as canonical JSON."""
    value = {"study": measurement.name, **metadata, "settings": measurement.settings}
    text = json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False)
    return hashlib.sha256(text.encode()).hexdigest()
