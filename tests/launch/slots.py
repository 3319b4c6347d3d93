"""What the slots of tests do, in place of training: quick, and each leaves in the folder what it did."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

from llama_c4.config.errors import DivergedError, TrainingError
from llama_c4.launch.paths import SlotPlace, read_record
from llama_c4.runtime.stop_signals import StopRequest

PREFIX = "tests.launch.slots"
STEPS, HALF = 20, 10
GO = "go"


def rows(folder: Path, stage: str, slot: int) -> list[str]:
    """What a slot has written, over all its starts."""
    path = folder / f"{stage}-{slot}.txt"
    return path.read_text().splitlines() if path.exists() else []


def _write(folder: Path, stage: str, slot: int, row: object) -> None:
    with (folder / f"{stage}-{slot}.txt").open("a") as file:
        file.write(f"{row}\n")


def note(folder: Path, stage: str, slot: int) -> None:
    """One row, and done."""
    _write(folder, stage, slot, "done")


def overlaps(folder: Path, stage: str, slot: int) -> None:
    """When it began and when it ended: not before its neighbour, 0 of 1 or 2 of 3, has begun."""
    _write(folder, stage, slot, time.time())
    while not rows(folder, stage, slot ^ 1):
        time.sleep(0.02)
    _write(folder, stage, slot, time.time())


def one_fails(folder: Path, stage: str, slot: int) -> None:
    """Slot 1 fails at its first start."""
    _write(folder, stage, slot, "started")
    if slot == 1 and len(rows(folder, stage, slot)) == 1:
        raise TrainingError("the disk is full")


def one_diverges(folder: Path, stage: str, slot: int) -> None:
    """Slot 1 diverges."""
    _write(folder, stage, slot, "started")
    if slot == 1:
        raise DivergedError("the loss of update 7 is not finite")


def steps(folder: Path, stage: str, slot: int) -> None:
    """Twenty rows, on from where it was stopped. The first start waits half way, until a signal stops it or the folder
    has a file `go`."""
    is_first = starts(folder, stage, slot) == 1
    with StopRequest() as stop:
        for step in range(len(rows(folder, stage, slot)), STEPS):
            while is_first and step == HALF and not stop.requested and not (folder / GO).exists():
                time.sleep(0.02)
            if stop.requested:
                raise SystemExit(stop.exit_code)
            _write(folder, stage, slot, step)


FAILS, LATE = 1, 2
"""Slots of `thirds` with an end of their own."""


def thirds(folder: Path, stage: str, slot: int) -> None:
    """Thirty rows, on from where it was stopped. The first start waits for a signal after the tenth, the second after
    the twentieth. The third of `FAILS` fails; that of `LATE` waits half way until somebody ends it."""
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
    """How often a slot was started, this time counted."""
    record = read_record(SlotPlace(folder, stage, slot))
    return 0 if record is None else record.starts


WAITS_AT = {1: 10, 2: 25}
"""Start of a training slot → the moment, of those at which a run may stop, where it waits for what happens to it."""


def trains(folder: Path, stage: str, slot: int) -> None:
    """Train `stage.yaml` of the folder. The first two starts wait in the midst of an update, for a signal or a kill."""
    from llama_c4.config.compose import load_config
    from llama_c4.run.train import run_training

    with _Waiting(WAITS_AT.get(starts(folder, stage, slot)), lambda: _write(folder, stage, slot, "waits")) as stop:
        code = run_training(load_config(folder / f"{stage}.yaml"), stop=stop)
    if code:
        raise SystemExit(code)


class _Waiting(StopRequest):
    """Holds a run at the k-th question whether to stop until the answer is yes."""

    def __init__(self, k: int | None, tell: Callable[[], None]) -> None:
        super().__init__()
        self._k, self._tell, self._asked = k, tell, 0

    @property
    def requested(self) -> bool:
        self._asked += 1
        if self._asked == self._k:
            self._tell()
            while not super().requested:
                time.sleep(0.02)
        return super().requested


def is_stopped(folder: Path, stage: str, slot: int) -> None:
    """At once, with a state to go on from."""
    raise SystemExit(75)


def environment(folder: Path, stage: str, slot: int) -> None:
    """The environment of the process."""
    print("to the console")
    print("and its errors", file=sys.stderr)
    _write(folder, stage, slot, json.dumps({**os.environ, "cwd": str(Path.cwd())}))


def stands_still(folder: Path, stage: str, slot: int) -> None:
    """Until it is killed; a signal to stop is heard too late."""
    _write(folder, stage, slot, os.getpid())
    time.sleep(600)


def dies_of_signals(folder: Path, stage: str, slot: int) -> None:
    """Until one comes, before it could save."""
    for number in (signal.SIGTERM, signal.SIGUSR2):
        signal.signal(number, signal.SIG_DFL)
    _write(folder, stage, slot, os.getpid())
    time.sleep(600)


def submits(folder: Path, stage: str, slot: int) -> None:
    """A job that submits jobs and does not wait for them."""
    from llama_c4.launch.slurm.cluster import SlurmCluster
    from tests.launch.stages import stage_of

    (folder / "inner").mkdir()
    SlurmCluster().submit(folder / "inner", [stage_of("inner", 2, "note")])
