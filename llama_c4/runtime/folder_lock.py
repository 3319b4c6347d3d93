"""An exclusive folder lock that the kernel releases when its process exits."""

import contextlib
import errno
import json
import os
import signal
import socket
import time
import weakref
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError, raise_if_disk_failure
from llama_c4.config.formatting import current_timestamp, quote_path
from llama_c4.runtime.file_lock import lock_file

LOCK_FILE = ".lock"
_UNSUPPORTED_ERRNOS = (errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS, 524)
"""The errors of a file system without locks. 524 is Linux's internal ENOTSUPP, which some drivers return."""


class FolderBusyError(CheckpointError):
    """Another process holds the folder's lock.

    Attributes:
        holder: A human-readable description of that process.
    """

    def __init__(self, folder: Path, holder: str) -> None:
        self.holder = holder
        super().__init__(f"{folder} is in use by {holder}; wait for it to finish, stop it, or choose another run.name")


# Time to wait for a holder that is about to exit. If the only obstacle is the brief shared lock that `is_locked` takes,
# acquiring is retried beyond this timeout instead of raising FolderBusyError.
_TIMEOUT_SECONDS = 0.5
_POLL_SECONDS = 0.02
STOP_SECONDS = 60.0
"""Time that a cancelled process gets to save a checkpoint."""


class FolderLock(contextlib.AbstractContextManager["FolderLock"]):
    """A context manager that holds an exclusive lock on a file in a folder (`.lock` by default).

    The kernel releases the lock when its last descriptor is closed: on `release`, or when the process exits for any
    reason. The file records the holder for error messages. Forked children close their copy of the descriptor, so an
    orphaned child cannot keep the folder locked.
    """

    def __init__(self, folder: Path, name: str = LOCK_FILE, *, wait_seconds: float = 0.0) -> None:
        """Create the folder if necessary and acquire its lock, waiting `wait_seconds` for a holder to finish.

        Raises:
            FolderBusyError: Another process holds the lock.
            CheckpointError: The file system does not support locks, or the lock file is not writable.
        """
        self._descriptor = _acquire(folder / name, _TIMEOUT_SECONDS + wait_seconds)
        holder = {"pid": os.getpid(), "host": socket.gethostname(), "time": current_timestamp()}
        os.ftruncate(self._descriptor, 0)
        with contextlib.suppress(OSError):  # only error messages need the record; the next write reports a full disk
            os.pwrite(self._descriptor, json.dumps(holder).encode(), 0)
        reference = weakref.ref(self)
        os.register_at_fork(after_in_child=lambda: _release_in_child(reference))

    def __exit__(self, *error: object) -> None:
        self.release()

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._descriptor >= 0:
            descriptor = self._descriptor
            self._descriptor = -1
            os.close(descriptor)


def try_lock(folder: Path, name: str = LOCK_FILE) -> FolderLock | None:
    """Acquire a folder's lock, or return None if another process holds it."""
    try:
        return FolderLock(folder, name)
    except FolderBusyError:
        return None


def may_lock(folder: Path) -> bool:
    """Check whether this user may write to a folder and to its lock file, which may be another user's."""
    lock = folder / LOCK_FILE
    return os.access(folder, os.W_OK) and (not lock.exists() or os.access(lock, os.W_OK))


def _acquire(path: Path, timeout_seconds: float) -> int:
    """Open and lock a lock file, and return its descriptor."""
    deadline = time.monotonic() + timeout_seconds
    retries_left = 2
    while True:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)  # the previous holder may have renamed the folder
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
        except OSError as error:
            if isinstance(error, FileNotFoundError) and retries_left > 0:  # renamed between mkdir and open
                retries_left -= 1
                continue
            raise CheckpointError(_describe_lock_error(path, error)) from error

        try:
            lock_file(descriptor)
            # If the folder was renamed before it was locked, this descriptor locks a different path.
            if os.path.samestat(os.fstat(descriptor), path.stat()):
                return descriptor
        except BlockingIOError:
            if time.monotonic() > deadline and is_locked(path):
                os.close(descriptor)
                raise FolderBusyError(path.parent, _describe_holder(read_holder(path))) from None
        except FileNotFoundError:
            pass
        except OSError as error:
            os.close(descriptor)
            raise CheckpointError(_describe_lock_error(path, error)) from error
        os.close(descriptor)
        time.sleep(_POLL_SECONDS)


def _describe_holder(holder: dict[str, Any]) -> str:
    if not holder:
        return "another process"
    return f"process {holder.get('pid')} on {holder.get('host')} since {holder.get('time')}"


def _describe_lock_error(path: Path, error: OSError) -> str:
    if error.errno in _UNSUPPORTED_ERRNOS:
        return (
            f"{path}: the file system does not support locks ({error.strerror}). Set run.output_dir "
            "(--folder for a study or campaign, data.cache_dir for a cache) to a folder on a file system that does."
        )
    if error.errno == errno.EACCES and os.access(path, os.F_OK):
        hint = f"Ask its owner to run `chmod -R g+w {quote_path(path.parent)}`, or work in a copy of that folder"
        return f"{path} cannot be locked, because you may not write to this file. {hint}."
    return f"{path} cannot be locked ({error.strerror}). Choose a folder that you can write to."


def read_holder(path: Path) -> dict[str, Any]:
    """Return the pid, host and time of a lock file's current or last holder, or an empty dict if unknown."""
    try:
        holder = json.loads(path.read_bytes())
    except OSError, ValueError:
        return {}
    return holder if isinstance(holder, dict) else {}


def is_locked(lock: Path) -> bool | None:
    """Check whether a lock file is held exclusively. Return None if the file system does not support locks.

    The check takes a shared lock and releases it immediately, so it never blocks, writes nothing and is safe to run
    concurrently. A lock file that is missing, or that this user may not read, counts as unlocked.
    """
    try:
        file = lock.open("rb")
    except OSError as error:
        raise_if_disk_failure(error, lock)
        return False
    with file:
        try:
            lock_file(file.fileno(), shared=True)
        except BlockingIOError:
            return True
        except OSError:
            return None
    return False  # closing the file released the shared lock


def is_held_by(lock: Path, pid: object) -> bool:
    """Check that a lock is held, and that the local process with its recorded pid has the lock file open.

    The pid may have been reused, or come from another container. Without /proc, as on macOS, only the lock is checked.
    """
    if type(pid) is not int or pid < 1 or not is_locked(lock):
        return False
    with contextlib.suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if descriptor.samefile(lock):
                    return True
    return not Path("/proc/self/fd").is_dir()


def stop_holder(lock: Path, *, may_be_remote: bool = False) -> None:
    """Ask a lock's holder to save a checkpoint and exit, and wait up to `STOP_SECONDS` for it. Never kill it.

    Args:
        may_be_remote: The lock may be held on another host even if this host does not see it.
    Raises:
        CheckpointError: The holder cannot be identified as a process on this host. No signal was sent.
    """
    holder = read_holder(lock)
    pid = holder.get("pid", 0)
    is_local = holder.get("host") == socket.gethostname()
    is_identified = is_local and is_held_by(lock, pid)
    may_be_held_remotely = may_be_remote and not is_local
    if not is_identified and (is_locked(lock) or may_be_held_remotely):
        raise CheckpointError(
            f"{lock.parent} is in use by {_describe_holder(holder)}, which this command cannot identify as one of your "
            "processes on this machine. Repeat the command where it was started, or press Ctrl-C there."
        )

    deadline = time.monotonic() + STOP_SECONDS
    next_signal = 0.0
    while is_local and is_held_by(lock, pid) and (now := time.monotonic()) < deadline:
        if now >= next_signal:  # repeated, because a script may call `llama_c4.train` again after a finishing run
            next_signal = now + 1.0
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        time.sleep(5 * _POLL_SECONDS)


def _release_in_child(reference: weakref.ref[FolderLock]) -> None:
    lock = reference()
    if lock is not None:
        lock.release()
