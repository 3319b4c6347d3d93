"""Fast job functions that replace training in tests. Each logs its progress to a file in the job folder."""

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from llama_c4.config.errors import DivergedError, TrainingError
from llama_c4.config.world import read_rank_info
from llama_c4.launch.debug import DebugCluster
from llama_c4.launch.manifest import list_submitted_arrays, read_manifest
from llama_c4.launch.paths import JobPaths, read_record
from llama_c4.runtime.stop_signals import StopRequest

PREFIX = "tests.launch.slots"
STEPS, HALF = 20, 10
GO = "go"


def rows(folder: Path, stage: str, slot: int) -> list[str]:
    """Read the rows that a job has written across all attempts."""
    path = folder / f"{stage}-{slot}.txt"
    return path.read_text().splitlines() if path.exists() else []


def _write(folder: Path, stage: str, slot: int, row: object) -> None:
    with (folder / f"{stage}-{slot}.txt").open("a") as file:
        file.write(f"{row}\n")


def note(folder: Path, stage: str, slot: int) -> None:
    """Write one row."""
    _write(folder, stage, slot, "done")


def reads_status(folder: Path, stage: str, slot: int) -> None:
    """Write the state that `status` reports for this job."""
    arrays = list_submitted_arrays(read_manifest(folder))
    _write(folder, stage, slot, DebugCluster().read_statuses(folder, arrays)[slot].state)


def overlaps(folder: Path, stage: str, slot: int) -> None:
    """Write the start and end times, waiting in between until the paired job (0 with 1, 2 with 3) has started."""
    _write(folder, stage, slot, time.time())
    while not rows(folder, stage, slot ^ 1):
        time.sleep(0.02)
    _write(folder, stage, slot, time.time())


def one_fails(folder: Path, stage: str, slot: int) -> None:
    """Fail the first attempt of job 1."""
    _write(folder, stage, slot, "started")
    if slot == 1 and len(rows(folder, stage, slot)) == 1:
        raise TrainingError("the disk is full")


def one_diverges(folder: Path, stage: str, slot: int) -> None:
    """Diverge in job 1."""
    _write(folder, stage, slot, "started")
    if slot == 1:
        raise DivergedError("the loss of update 7 is not finite")


def steps(folder: Path, stage: str, slot: int) -> None:
    """Write twenty rows, resumably. The first attempt waits halfway for a stop signal or for a file named `go`."""
    is_first = starts(folder, stage, slot) == 1
    with StopRequest() as stop:
        for step in range(len(rows(folder, stage, slot)), STEPS):
            while is_first and step == HALF and not stop.requested and not (folder / GO).exists():
                time.sleep(0.02)
            if stop.requested:
                raise SystemExit(stop.exit_code)
            _write(folder, stage, slot, step)


FAILS, LATE = 1, 2
"""The jobs of `thirds` that do not succeed."""


def thirds(folder: Path, stage: str, slot: int) -> None:
    """Write thirty rows, resumably.

    The first attempt waits for a signal after row 10, and the second after row 20. In the third attempt, job `FAILS`
    fails and job `LATE` waits after row 25 until it is cancelled.
    """
    start = starts(folder, stage, slot)
    if start == 3 and slot == FAILS:
        raise TrainingError("the disk is full")
    waits_at = 25 if start == 3 and slot == LATE else 10 * start
    with StopRequest() as stop:
        for step in range(len(rows(folder, stage, slot)), 30):
            while step == waits_at and not stop.requested:
                time.sleep(0.02)
            if stop.requested:
                raise SystemExit(stop.exit_code)
            _write(folder, stage, slot, step)


def starts(folder: Path, stage: str, slot: int) -> int:
    """Count a job's attempts, including the current one."""
    record = read_record(JobPaths(folder, stage, slot))
    return 0 if record is None else record.attempts


WAIT_POINTS = {1: 10, 2: 25}
"""Attempt → the index of the stop check at which a training job waits to be interrupted."""


def trains(folder: Path, stage: str, slot: int) -> None:
    """Train the config `STAGE.yaml` in the folder. The first two attempts wait mid-update for a signal or a kill."""
    from llama_c4.config.stored import load_config
    from llama_c4.run.train import run_training

    with _Waiting(WAIT_POINTS.get(starts(folder, stage, slot)), lambda: _write(folder, stage, slot, "waits")) as stop:
        code = run_training(load_config(folder / f"{stage}.yaml"), stop=stop)
    if code:
        raise SystemExit(code)


class _Waiting(StopRequest):
    """Blocks a run at its k-th stop check until a stop is requested."""

    def __init__(self, k: int | None, on_wait: Callable[[], None]) -> None:
        super().__init__()
        self._k, self._on_wait, self._checks = k, on_wait, 0

    @property
    def requested(self) -> bool:
        self._checks += 1
        if self._checks == self._k:
            self._on_wait()
            while not super().requested:
                time.sleep(0.02)
        return super().requested


def is_stopped(folder: Path, stage: str, slot: int) -> None:
    """Exit immediately with the code of a stopped run."""
    raise SystemExit(75)


def environment(folder: Path, stage: str, slot: int) -> None:
    """Write the process's environment, and print to both streams."""
    print("to stdout")
    print("to stderr", file=sys.stderr)
    _write(folder, stage, slot, json.dumps({**os.environ, "cwd": str(Path.cwd())}))


def locates(folder: Path, stage: str, slot: int) -> None:
    """Write the working directory, and the file that is imported as `lab_module`."""
    _write(folder, stage, slot, f"{Path.cwd()} imports {import_module('lab_module').__file__}")
    # Stands in for the rendezvous: a rank that starts after rank 0 has succeeded skips the job.
    while len(rows(folder, stage, slot)) < read_rank_info().size:
        time.sleep(0.02)


def hangs(folder: Path, stage: str, slot: int) -> None:
    """Hang until killed, without reacting to stop signals."""
    _write(folder, stage, slot, os.getpid())
    time.sleep(600)


def dies_on_signal(folder: Path, stage: str, slot: int) -> None:
    """Hang until a signal kills the process, without saving."""
    for number in (signal.SIGTERM, signal.SIGUSR2):
        signal.signal(number, signal.SIG_DFL)
    _write(folder, stage, slot, os.getpid())
    time.sleep(600)


def rank_zero_saves_last(folder: Path, stage: str, slot: int) -> None:
    """Write a row per rank. The first attempt waits for a signal, and rank 0 then outlives the other rank."""
    rank, restarts = read_rank_info().rank, int(os.environ.get("SLURM_RESTART_COUNT", 0))
    with StopRequest() as stop:
        _write(folder, f"{stage}-rank{rank}", slot, os.getpid())
        if restarts:
            while len(rows(folder, f"{stage}-rank1", slot)) < 2:  # stands in for the rendezvous
                time.sleep(0.02)
            return
        while not stop.requested:
            time.sleep(0.02)
        while rank == 0 and Path("/proc", rows(folder, f"{stage}-rank1", slot)[0]).exists():
            time.sleep(0.02)
        raise SystemExit(stop.exit_code)


def one_rank_fails(folder: Path, stage: str, slot: int) -> None:
    """Fail on the rank whose number is `slot`. The other rank waits for it, until srun ends the step."""
    rank = read_rank_info().rank
    with StopRequest() as stop:
        _write(folder, stage, slot, rank)
        while len(rows(folder, stage, slot)) < 2 or not (rank == slot or stop.requested):
            time.sleep(0.02)
    sys.modules["llama_c4.launch.entry"].ERROR_DELAY_SECONDS = 0  # type: ignore[attr-defined]
    raise TrainingError("the disk is full" if rank == slot else "lost the other rank")


def loses_a_rank(folder: Path, stage: str, slot: int) -> None:
    """Fail as rank 0 does when another rank has exited."""
    raise TrainingError("lost the other rank")


class AwaitPreemption:
    """A callback that blocks a job's first attempt in its third update, until a stop signal arrives."""

    def on_micro_batch_end(self, run: Any) -> None:
        if run.step == 3 and "SUBMITIT_FOLDER" in os.environ and not run.is_resumed:
            (run.folder.parent / "waits").touch()
            while not signal.getsignal(signal.SIGTERM).__self__.requested:  # type: ignore[union-attr]
                time.sleep(0.02)


def submits(folder: Path, stage: str, slot: int) -> None:
    """Submit jobs from inside a job, without waiting for them."""
    from llama_c4.launch.slurm.cluster import SlurmCluster
    from tests.launch.job_arrays import make_array

    (folder / "inner").mkdir()
    SlurmCluster().submit(folder / "inner", [make_array("inner", 2, "note")])
