"""Parts of an analysis that several processes share out: each is a folder that keeps what is done so far.

A process takes a part by the lock of its folder, which its death gives back. So the same command may be started as
often as there are machines, at any time; a part that was interrupted goes on where it was last saved.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from llama_c4.checkpoint.format import read_state, write_state
from llama_c4.config.errors import CheckpointError
from llama_c4.dynamics.recording.partial_result import SearchState
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.folder_lock import FolderBusy, FolderLock

PROGRESS_FILE = "progress.json"
SEARCH_FILE = "search.pt"
SAVE_SECONDS = 30.0


@contextmanager
def taken(folder: Path) -> Iterator[bool]:
    """Make a folder if it is missing, and hold it; gives False where another process holds it.

    Raises:
        CheckpointError: It cannot be made or locked.
    """
    make_place(folder)
    try:
        lock = FolderLock(folder)
    except FolderBusy:
        yield False
        return
    with lock:
        yield True


def make_place(folder: Path) -> None:
    """Make a folder for results if it is missing. Raises CheckpointError where that cannot be."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CheckpointError(f"{folder}: cannot be made ({error.strerror}); results lie beside the run") from error


class Part:
    """What is done of a part, as plain JSON values; only its holder writes."""

    def __init__(self, folder: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._folder, self._clock, self._saved = folder, clock, clock()

    def read(self) -> dict[str, Any]:
        """What was last saved; empty before. Needs no lock."""
        place = self._folder / PROGRESS_FILE
        found: dict[str, Any] = read_json(place) if place.exists() else {}
        return found

    def taken(self) -> AbstractContextManager[bool]:
        """Hold the part; gives False where another process holds it."""
        return taken(self._folder)

    @contextmanager
    def search_state(self) -> Iterator[SearchState]:
        """The state of a search, for the search to keep up to date; what an interrupted process has left comes back.

        It may take gigabytes, so it is written at an interrupt alone. A process that is killed leaves none.

        Raises:
            TrainingError: It cannot be written.
        """
        place = self._folder / SEARCH_FILE
        state: SearchState = read_state(place).parts["search"] if place.exists() else {}
        try:
            yield state
        except (KeyboardInterrupt, SystemExit):
            write_state(place, {"search": state}, header={}, progress={})
            raise
        place.unlink(missing_ok=True)

    def save(self, progress: dict[str, Any], *, is_done: bool) -> None:
        """Keep what is done, at most every half minute until it is all."""
        if is_done or self._clock() - self._saved > SAVE_SECONDS:
            write_json(self._folder / PROGRESS_FILE, progress)
            self._saved = self._clock()
