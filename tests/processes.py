"""Inspect other processes through /proc. A process may exit at any moment, which makes its files unreadable."""

import time
from contextlib import suppress
from pathlib import Path


def has_ended(pid: int) -> bool:
    """Check whether a process has exited, including zombies."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


def command(pid: int) -> bytes:
    """Wait for the command line of a process and return it, or empty bytes if the process has exited."""
    while not has_ended(pid):
        with suppress(OSError):
            if cmdline := Path(f"/proc/{pid}/cmdline").read_bytes():
                return cmdline
        time.sleep(0.01)
    return b""


def children(pid: int) -> list[int]:
    """List the child processes of all threads of a process."""
    pids: list[int] = []
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                pids += map(int, (thread / "children").read_text().split())
    return pids
