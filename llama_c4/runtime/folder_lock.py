"""An exclusive lock on a folder that a process gives back by dying."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import socket
import time
import weakref
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import now

LOCK_FILE = ".lock"


class FolderBusy(CheckpointError):
    """Another process holds the folder.

    Attributes:
        holder: Who, in words.
    """

    def __init__(self, folder: Path, holder: str) -> None:
        self.holder = holder
        super().__init__(f"{folder} is in use by {holder}; wait for it, stop it, or choose another run.name")


# A holder that is about to end gets so long. Readers who ask whether a folder is in use are always waited out: each
# holds a shared lock for a moment.
_PATIENCE_SECONDS = 0.5
_PAUSE_SECONDS = 0.02


class FolderLock:
    """An exclusive `flock` on the file `.lock` of a folder, or another one in it; a context manager.

    The kernel releases it when the last descriptor of this opening is closed: on `release`, or when the process ends in
    whatever way. The file names the holder, for people and for the message of the second process. Children that are
    forked close their copy, so that an orphan cannot keep a folder locked.
    """

    def __init__(self, folder: Path, name: str = LOCK_FILE) -> None:
        """Make the folder if it is missing, and take its lock.

        Raises:
            FolderBusy: Another process holds it.
            CheckpointError: The file system knows no locks or lets nobody write.
        """
        self._descriptor = _take(folder / name)
        _write_holder(self._descriptor)
        reference = weakref.ref(self)
        os.register_at_fork(after_in_child=lambda: _release_in_child(reference))

    def __enter__(self) -> FolderLock:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    def release(self) -> None:
        """Give the lock back; a second time does nothing."""
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


def _take(path: Path) -> int:
    deadline = time.monotonic() + _PATIENCE_SECONDS
    while True:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)  # whoever held it may have renamed it
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
        except OSError as error:
            raise CheckpointError(_no_locks(path, error)) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The folder may have been renamed between open and lock: then this is the lock of another name.
            if os.path.samestat(os.fstat(descriptor), path.stat()):
                return descriptor
        except BlockingIOError:
            if time.monotonic() > deadline and is_locked(path):
                os.close(descriptor)
                raise FolderBusy(path.parent, _who(read_holder(path))) from None
        except FileNotFoundError:
            pass
        except OSError as error:
            os.close(descriptor)
            raise CheckpointError(_no_locks(path, error)) from error
        os.close(descriptor)
        time.sleep(_PAUSE_SECONDS)


def _write_holder(descriptor: int) -> None:
    """For people alone: where the disk is full the lock holds without it, and the next file tells."""
    holder = {"pid": os.getpid(), "host": socket.gethostname(), "time": now()}
    os.ftruncate(descriptor, 0)
    with contextlib.suppress(OSError):
        os.pwrite(descriptor, json.dumps(holder).encode(), 0)


def _who(holder: dict[str, Any]) -> str:
    if not holder:
        return "another process"
    return f"process {holder.get('pid')} on {holder.get('host')} since {holder.get('time')}"


def _no_locks(path: Path, error: OSError) -> str:
    if error.errno in (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS):
        return (
            f"{path}: this file system has no locks ({error.strerror}); set run.output_dir, or for "
            "a cache data.cache_dir, to a folder on one that has"
        )
    return f"{path}: cannot be locked ({error.strerror}); make its folder one that you may write to, or name another"


def read_holder(path: Path) -> dict[str, Any]:
    """Who holds, or last held, a lock file: pid, host, time; empty where it does not say."""
    try:
        holder = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return {}
    return holder if isinstance(holder, dict) else {}


def is_locked(lock: Path) -> bool | None:
    """Whether another process holds the lock file exclusively; None where the file system knows no locks.

    A shared lock is asked for and given back at once: it never waits, writes nothing, and any number of readers may ask
    at the same time. A lock file that is not there or may not be read is held by nobody that we could see.
    """
    try:
        file = lock.open("rb")
    except OSError:
        return False
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except OSError:
            return None
    return False  # closing has released it


def _release_in_child(reference: weakref.ref[FolderLock]) -> None:
    lock = reference()
    if lock is not None:
        lock.release()
