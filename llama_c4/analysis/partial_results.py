"""Resumable work units ("parts") of an analysis, each with a folder that stores its progress.

A process claims a part by locking its folder, and the lock is released if the process dies. The same command can
therefore be started on any number of machines at any time. An interrupted part resumes from its last save.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.dynamics.recording.partial_result import ResumeState
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.folder_lock import FolderBusyError, FolderLock
from llama_c4.storage.checkpoint.format import read_checkpoint, write_checkpoint

PROGRESS_FILE = "progress.json"
SEARCH_FILE = "search.pt"
SAVE_SECONDS = 30.0


@contextmanager
def try_lock_folder(folder: Path) -> Iterator[bool]:
    """Create a folder if needed and try to lock it. Yields False if another process holds the lock.

    Raises:
        CheckpointError: The folder cannot be created or locked.
    """
    make_result_folder(folder)
    try:
        lock = FolderLock(folder)
    except FolderBusyError:
        yield False
        return
    with lock:
        yield True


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

    def __init__(self, folder: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._folder, self._clock, self._last_save_time = folder, clock, clock()

    def read(self) -> dict[str, Any]:
        """Return the last saved progress, or {} if there is none. Needs no lock."""
        path = self._folder / PROGRESS_FILE
        progress: dict[str, Any] = read_json(path) if path.exists() else {}
        return progress

    def try_lock(self) -> AbstractContextManager[bool]:
        """Try to lock the part. The context manager yields False if another process holds the lock."""
        return try_lock_folder(self._folder)

    @contextmanager
    def open_search_state(self) -> Iterator[ResumeState]:
        """Yield the state dict of an iterative solver such as Lanczos, restored if an interrupted process saved it.

        The state can be gigabytes, so it is written only on an interrupt. A killed process saves nothing.

        Raises:
            TrainingError: The state cannot be written.
        """
        path = self._folder / SEARCH_FILE
        state: ResumeState = read_checkpoint(path).parts["search"] if path.exists() else {}
        try:
            yield state
        except (KeyboardInterrupt, SystemExit):
            write_checkpoint(path, {"search": state}, header={}, progress={})
            raise
        path.unlink(missing_ok=True)

    def save(self, progress: dict[str, Any], *, is_done: bool) -> None:
        """Save the progress, at most once every `SAVE_SECONDS` unless the part is done."""
        if is_done or self._clock() - self._last_save_time > SAVE_SECONDS:
            write_json(self._folder / PROGRESS_FILE, progress)
            self._last_save_time = self._clock()
