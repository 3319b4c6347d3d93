"""Start daemons, and kill them and the processes of jobs by pid."""

import contextlib
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path


class Daemons:
    """The daemons of one cluster. A later process finds them again through the same folder."""

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        """Track the daemons in a folder.

        Args:
            folder: Has `run` for pid files and `log` for output.
            environment: Additional environment variables.
        """
        self._folder, self._environment = folder, environment

    def spawn(self, name: str, *command: str) -> None:
        """Start a daemon, unless it is already running."""
        if self.is_alive(name):
            return
        with (self._folder / "log" / f"{name}.out").open("ab") as out:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env={**os.environ, **self._environment},
                start_new_session=True,
            )
        self._pid_file(name).write_text(json.dumps([process.pid, _start_time(process.pid)]))

    def is_alive(self, name: str) -> bool:
        """Check whether a daemon is running. Its start time guards against pid reuse."""
        if not self._pid_file(name).exists():
            return False
        pid, started = json.loads(self._pid_file(name).read_text())
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)
        return started is not None and _start_time(pid) == started

    def kill(self, name: str) -> None:
        """Kill a daemon and wait until it is gone."""
        if self.is_alive(name):
            os.kill(json.loads(self._pid_file(name).read_text())[0], signal.SIGKILL)
            poll(10, lambda: not self.is_alive(name))

    def read_log_tail(self, name: str) -> str:
        """Return the last lines of a daemon's output and log."""
        paths = [path for end in ("out", "log") if (path := self._folder / "log" / f"{name}.{end}").exists()]
        return "\n".join(line for path in paths for line in path.read_text(errors="replace").splitlines()[-20:])

    def _pid_file(self, name: str) -> Path:
        return self._folder / "run" / f"{name}.json"


def poll(seconds: float, condition: Callable[[], bool]) -> bool:
    """Poll a condition for up to `seconds`, and return whether it became true."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        if condition():
            return True
        time.sleep(0.1)
    return False


def kill_jobs(numbers: Sequence[str]) -> None:
    """Kill all processes of the given jobs, without letting any of them report to SLURM."""
    steps = {pid for pid in _pids() if _job_of_step(pid) in numbers}
    victims = [*steps, *(_with_descendants(steps) - steps)]
    # Stop all processes first, supervisors before their children, so that none observes another's death.
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in victims:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


def _start_time(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot, or None if it is gone or a zombie."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return None if fields[0] == "Z" else int(fields[19])


def _pids() -> list[int]:
    return [int(path.name) for path in Path("/proc").glob("[0-9]*")]


def _job_of_step(pid: int) -> str | None:
    """Return the job id that a slurmstepd supervises, or None for any other process."""
    try:
        match = re.match(rb"slurmstepd: \[(\d+)\.", Path(f"/proc/{pid}/cmdline").read_bytes())
    except OSError:
        return None
    return None if match is None else match[1].decode()


def _with_descendants(pids: set[int]) -> set[int]:
    """Return the given processes and all their descendants."""
    parents: dict[int, int] = {}
    for pid in _pids():
        with contextlib.suppress(OSError):
            parents[pid] = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    family = set(pids)
    while children := {pid for pid, parent in parents.items() if parent in family} - family:
        family |= children
    return family
