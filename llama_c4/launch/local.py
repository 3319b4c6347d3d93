"""The cluster `local`: jobs of this machine, as many at a time as it has places for, one device each.

A job is a process of its own in a session of its own, so it survives the death of the process that started it. Only the
queue needs that one: the same command finds what still runs, waits for it and starts the rest. `python -m
llama_c4.launch.local FOLDER` is such a driver without a terminal.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.launch.allocation import keep_to_cores, passing_caches, variables
from llama_c4.launch.file_queue import end_without_start, enqueue, statuses, with_state
from llama_c4.launch.local_gpus import build_gpu_environment, visible_gpus
from llama_c4.launch.manifest import latest, read_manifest, stages_of
from llama_c4.launch.monitor import Changes
from llama_c4.launch.paths import SlotPlace, jobs_folder, locate_submitit_folder, make_submitit_folder, read_record
from llama_c4.launch.stages import SlotStatus, Stage, Tell, hindrance, is_ready, silent
from llama_c4.runtime.folder_lock import LOCK_FILE, FolderBusy, FolderLock, is_locked
from llama_c4.runtime.hardware.cpu_cores import usable_cores

POLL_SECONDS = 0.2
CANCEL_SECONDS = 60.0
"""How long a cancelled job may take to save its state."""

Key = tuple[str, int]


class LocalCluster:
    """See `llama_c4.launch.stages.Cluster`; jobs start while somebody waits."""

    is_here = True

    def refusals(self, stages: Sequence[Stage]) -> list[str]:
        there = len(visible_gpus())
        return [
            f"{stage.name}: {stage.resources.describe(field)}, and this machine has {there}; set less"
            for stage in stages
            for field, count in stage.resources.gpu_requests.items()
            if count > there
        ]

    def submit(self, folder: Path, stages: Sequence[Stage]) -> None:
        for stage in stages:
            make_submitit_folder(folder, stage.resources)
        enqueue(folder, stages, cluster="local", is_alive=_is_alive)

    def statuses(self, folder: Path, stages: Sequence[Stage]) -> list[SlotStatus]:
        return statuses(folder, stages, is_alive=_is_alive)

    def find_active(self, folder: Path, stage: Stage) -> set[int]:
        states = ("running", "pending") if is_locked(jobs_folder(folder) / LOCK_FILE) else ("running",)
        return {status.slot for status in self.statuses(folder, [stage]) if status.state in states}

    def cancel(self, folder: Path, stages: Sequence[Stage]) -> None:
        """Cancel pending jobs, ask running jobs to save a checkpoint, and kill those that take too long.

        Raises:
            ConfigError: A job is running on another host; nothing was cancelled.
        """
        found = self.statuses(folder, stages)
        running = [status for status in found if status.state == "running"]
        pids = [_read_local_pid(folder, status) for status in running]
        for status in found:
            if status.state == "pending":
                end_without_start(folder, status, "cancelled", "cancelled")
        for pid in pids:
            _signal(pid, signal.SIGTERM)
        deadline = time.monotonic() + CANCEL_SECONDS
        for status in running:
            place = SlotPlace(folder, status.stage, status.slot)
            while _is_alive(place) and time.monotonic() < deadline:
                time.sleep(POLL_SECONDS)
            if _is_alive(place):
                _signal(_read_local_pid(folder, status), signal.SIGKILL)
        for after in self.statuses(folder, stages):
            was_running = any((s.stage, s.slot) == (after.stage, after.slot) for s in running)
            if was_running and after.state in ("stopped", "failed"):
                with_state(folder, after, "cancelled", "cancelled")

    def leave(self, folder: Path) -> None:
        """Have a driver without a terminal wait for them. Raises CheckpointError where it could not lock the folder."""
        if (lock := _driver_lock(folder)) is not None:
            lock.release()
        with (jobs_folder(folder) / "driver.log").open("ab") as console:
            subprocess.Popen(
                [sys.executable, "-u", "-m", "llama_c4.launch.local", str(folder.resolve())],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )

    def wait(self, folder: Path, stages: Sequence[Stage], *, tell: Tell = silent) -> None:
        """Start what is ready whenever a place is free, until nothing runs and nothing can start.

        Only one process starts the jobs of a folder; another one that waits looks on, and takes over if the first dies.
        A job that was stopped by a signal is not started again by the same command: that is for the next one.
        """
        queue, changes = _Queue(folder, stages), Changes(tell)
        lock: FolderLock | None = None
        try:
            while True:
                lock = lock or _driver_lock(folder)
                if lock is not None:
                    queue.start_what_can()
                found = self.statuses(folder, stages)
                changes.look(found)
                if not queue.is_busy(found) and not _may_move(stages, found):
                    return
                time.sleep(POLL_SECONDS)
        finally:
            if lock is not None:
                lock.release()


class _Queue:
    """The jobs of a folder, and the processes among them that this one has started."""

    def __init__(self, folder: Path, stages: Sequence[Stage]) -> None:
        self._folder, self._stages = folder, stages
        self._own: dict[Key, tuple[subprocess.Popen[bytes], int]] = {}
        gpus = visible_gpus()
        per_job = max([stage.resources.num_gpus or 1 for stage in stages], default=1)
        self._gpus = [gpus[i : i + per_job] for i in range(0, len(gpus) - per_job + 1, per_job)]
        asked = [stage.resources.slots for stage in stages if stage.resources.slots is not None]
        self._num_places = max(asked) if asked else max(1, len(self._gpus))
        if job_gib := max((stage.resources.mem_gb or 0 for stage in stages), default=0):
            total_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
            self._num_places = max(1, min(self._num_places, int(total_gib / job_gib)))

    def is_busy(self, found: Sequence[SlotStatus]) -> bool:
        """Whether anything runs, also what has only just been started, or has ended and nobody has seen it yet."""
        return bool(self._own) or any(s.state == "running" for s in found)

    def start_what_can(self) -> None:
        """Give free places to slots whose stage is ready, in the order of the stages."""
        self._note_stillborn()
        for stage in self._stages:
            found = statuses(self._folder, self._stages, is_alive=_is_alive)
            own = [s for s in found if s.stage == stage.name]
            hindered = hindrance(stage, found)
            for status in own:
                if status.state != "pending" or (stage.name, status.slot) in self._starting():
                    continue
                if hindered:
                    end_without_start(self._folder, status, "cancelled", hindered)
                elif is_ready(stage, found) and self._may_run_more_of(stage, own):
                    free = self._free_places(found)
                    if not free:
                        return
                    self._start(stage, status.slot, free[0])

    def _note_stillborn(self) -> None:
        """A process that ended before it could say anything must not be started for ever."""
        ended = {key: process for key, (process, _) in self._own.items() if process.poll() is not None}
        for status in statuses(self._folder, self._stages, is_alive=_is_alive):
            process = ended.get((status.stage, status.slot))
            if process is None:
                continue
            del self._own[status.stage, status.slot]
            place = SlotPlace(self._folder, status.stage, status.slot)
            record = read_record(place)  # of its own start, where it is pending by a later submission
            has_begun = record is not None and record.pid == process.pid
            if process.returncode and status.state == "pending" and not has_begun:
                reason = f"exit code {process.returncode} before it began; see {place.log}"
                end_without_start(self._folder, status, "failed", reason)

    def _starting(self) -> list[Key]:
        return [key for key, (process, _) in self._own.items() if process.poll() is None]

    def _may_run_more_of(self, stage: Stage, own: Sequence[SlotStatus]) -> bool:
        running = {s.slot for s in own if s.state == "running"} | {k[1] for k in self._starting() if k[0] == stage.name}
        return stage.resources.parallel is None or len(running) < stage.resources.parallel

    def _free_places(self, found: Sequence[SlotStatus]) -> list[int]:
        records = [read_record(SlotPlace(self._folder, s.stage, s.slot)) for s in found if s.state == "running"]
        taken = {record.device for record in records if record is not None}
        taken |= {place for process, place in self._own.values() if process.poll() is None}
        return [place for place in range(self._num_places) if place not in taken]

    def _start(self, stage: Stage, slot: int, place: int) -> None:
        files = SlotPlace(self._folder, stage.name, slot)
        submission = latest(read_manifest(self._folder), stage.name, slot)
        assert submission is not None
        command = [sys.executable, "-u", "-m", "llama_c4.launch.entry", str(self._folder.resolve()), stage.name]
        if stage.resources.submitit_folder is not None:
            links = locate_submitit_folder(self._folder, stage.resources)
            for stream in ("out",) if stage.resources.stderr_to_stdout else ("out", "err"):
                with suppress(FileExistsError):
                    (links / f"{submission.name}_{slot}_log.{stream}").symlink_to(files.log.resolve())
        with files.log.open("ab") as console:
            process = subprocess.Popen(
                [*command, str(slot), "--device", str(place)],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                cwd=submission.cwd,
                env=self._environment(stage, place),
                start_new_session=True,
            )
        self._own[stage.name, slot] = process, place

    def _environment(self, stage: Stage, place: int) -> dict[str, str]:
        passing = passing_caches(os.environ)
        environment = {k: v for k, v in os.environ.items() if k not in passing} | variables(stage.resources)
        if self._gpus:
            environment |= build_gpu_environment(self._gpus[place % len(self._gpus)])
        keep_to_cores(stage.resources.cpus or max(1, usable_cores() // self._num_places), environment)
        return environment


def _may_move(stages: Sequence[Stage], found: Sequence[SlotStatus]) -> bool:
    """Whether a slot waits that its stage lets start or will end."""
    waiting = {s.stage for s in found if s.state == "pending"}
    return any(stage.name in waiting and (is_ready(stage, found) or hindrance(stage, found)) for stage in stages)


def _driver_lock(folder: Path) -> FolderLock | None:
    try:
        return FolderLock(jobs_folder(folder))
    except FolderBusy:
        return None


def _is_alive(place: SlotPlace) -> bool:
    return bool(is_locked(place.lock))


def _read_local_pid(folder: Path, status: SlotStatus) -> int | None:
    """Return the pid of a running job, or None if the job has not recorded it yet.

    Raises:
        ConfigError: The job runs on another host, so its pid may belong to an unrelated process here.
    """
    record = read_record(SlotPlace(folder, status.stage, status.slot))
    if record is None or record.state != "running":  # the pid of an earlier attempt may have been reused
        return None
    if record.host != socket.gethostname():
        raise ConfigError(
            f"{folder}: job {status.stage} {status.slot} is running on host {record.host} (pid {record.pid}), but this "
            f"is {socket.gethostname()}. Run the same command on {record.host}."
        )
    return record.pid


def _signal(pid: int | None, number: signal.Signals) -> None:
    if pid is not None:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def main(argv: Sequence[str]) -> None:
    """Drive the jobs of a folder to their end."""
    folder = Path(argv[0])
    LocalCluster().wait(folder, stages_of(read_manifest(folder)), tell=lambda line: print(line, flush=True))


if __name__ == "__main__":
    main(sys.argv[1:])
