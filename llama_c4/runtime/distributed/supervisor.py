"""A small process that kills a rank whose Python threads no longer run. Imports only the standard library.

A call that blocks while it holds the GIL, such as a kernel launch into a full queue, also stops the watchdog thread.
torch's NCCL timeout and `faulthandler` need no GIL, but they follow the clock, so they would also end a suspended job.
"""

import ctypes
import io
import os
import select
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

_TICK_SECONDS = 0.25
_INIT_SIGNAL = signal.SIGVTALRM
"""Ends process 1, such as a container's command, which gets only the signals that it handles, and so no SIGKILL."""


class Supervisor:
    """The handle of the supervisor process, in the process that it supervises."""

    def __init__(self, message: str) -> None:
        """Start the supervisor. It prints the message, a single line, before it kills this process."""
        if os.getpid() == 1:  # a handler in C, because a Python handler would need the GIL
            libc = ctypes.CDLL(None)
            libc.signal(int(_INIT_SIGNAL), libc._exit)
        command = [sys.executable, "-I", "-S", __file__, str(os.getpid())]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, bufsize=0)
        assert self._process.stdin is not None
        self._pipe = self._process.stdin
        self._pipe.write(f"{message}\n".encode())  # as an argument, it would look like an error in `ps`
        os.set_blocking(self._pipe.fileno(), False)

    def renew(self, seconds: float) -> None:
        """Allow this process to run for this many seconds from now."""
        with suppress(OSError):  # the supervisor was killed
            self._pipe.write(b"%f\n" % seconds)

    def close(self) -> None:
        """End the supervisor."""
        self._process.kill()
        self._process.wait()
        self._pipe.close()


def _supervise(pid: int) -> None:
    """Kill the parent process if its countdown expires. Return if the parent ends or closes stdin.

    The first line of stdin is the message to print before the kill. Each later line sets the remaining seconds.
    """
    # Launchers send these to every process of a job, and the rank may hang while it handles them.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)

    stdin, stderr = 0, 2
    message = io.FileIO(stdin, closefd=False).readline()
    remaining_seconds = float("inf")
    while os.getppid() == pid:
        if remaining_seconds <= 0:
            with suppress(OSError):
                _, writable, _ = select.select([], [stderr], [], _TICK_SECONDS)
                if writable:  # a full pipe must not prevent the kill
                    os.write(stderr, message)
            os.kill(pid, _INIT_SIGNAL if pid == 1 else signal.SIGKILL)
            return

        readable, _, _ = select.select([stdin], [], [], _TICK_SECONDS)
        if readable:
            lines = os.read(stdin, 1 << 16).split()
            if not lines:
                return
            remaining_seconds = float(lines[-1])
        elif not _is_suspended(pid):  # count ticks instead of reading the clock, as this process may be suspended too
            remaining_seconds -= _TICK_SECONDS


def _is_suspended(pid: int) -> bool:
    """Check whether a signal or a debugger has stopped the process. Always False without Linux's /proc."""
    with suppress(OSError):
        stat = Path(f"/proc/{pid}/stat").read_bytes()  # PID (NAME) STATE …, where NAME may contain anything
        state = stat.rpartition(b")")[2].split()[0]
        return state in (b"T", b"t")
    return False


if __name__ == "__main__":
    _supervise(int(sys.argv[1]))
