"""Sleep until a file queue may have changed, without reading its jobs' records.

Every submission appends to the manifest, and every record is replaced by a rename, which updates the modification time
of its folder. Only a process that exits changes a job's status without a write, and that releases a lock.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from llama_c4.launch.paths import JOB_MANIFEST_FILE, JobPaths
from llama_c4.runtime.folder_lock import is_locked

POLL_SECONDS = 0.2
MAX_SLEEP_SECONDS = 10.0
"""The longest delay of a change that the modification times miss, because they are coarse or cached."""


class QueueWatch:
    """Notices the writes after its creation. Create it before reading the statuses, so that none is missed."""

    def __init__(self, arrays: Iterable[tuple[Path, str]]) -> None:
        """Watch some job arrays, each given by its job folder and its name."""
        paths = set()
        for folder, array_name in arrays:
            paths.add(folder / JOB_MANIFEST_FILE)
            paths.add(JobPaths(folder, array_name, 0).record.parent)
        self._stamps = {path: _read_stamp(path) for path in paths}

    def sleep(self, held_locks: Sequence[Path], has_exited_child: Callable[[], bool]) -> None:
        """Return once a watched file has changed, one of the locks is released or a child process has exited."""
        deadline = time.monotonic() + MAX_SLEEP_SECONDS
        while time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            if has_exited_child() or not all(map(is_locked, held_locks)):
                return
            if any(_read_stamp(path) != stamp for path, stamp in self._stamps.items()):
                return


def _read_stamp(path: Path) -> tuple[int, int] | None:
    """Return a file's modification time and size, or None if it does not exist."""
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_mtime_ns, stat.st_size
