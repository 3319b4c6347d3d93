"""The process of a job: from (call, folder, stage, slot) to an honest exit code.

`slurm_job` is what SLURM starts; `python -m llama_c4.launch.entry` what this machine starts. Exit codes are those of
training: 0 ended well, 1 or 2 failed, 75 or 130 stopped with a state to go on from.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from llama_c4.launch.allocation import allocated_cores, keep_to_cores
from llama_c4.launch.job import Ending, Start, begin, perform, was_cancelled
from llama_c4.launch.paths import SlotPlace, read_record
from llama_c4.launch.slurm.requeue import count_timeout, requeue, restarts_so_far
from llama_c4.launch.stages import GOOD
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.folder_lock import FolderBusy, FolderLock
from llama_c4.runtime.stop_signals import EXIT_STOPPED, StopRequest
from llama_c4.runtime.torch_import import importing_torch


def train_slot(folder: Path, stage: str, slot: int) -> None:
    """Train what the plan of the stage has for a slot, on from where it stands; a complete run is left as it is.

    Raises:
        SystemExit: 75 or 130, a signal or a deadline stopped it.
        UserError, TrainingError: As `llama_c4.run.train.run_training`.
    """
    from llama_c4.launch.stored_jobs import load_job
    from llama_c4.run.hydra.job import run_hydra_job

    place = SlotPlace(folder, stage, slot)
    job = load_job(folder / read_json(place.plan)["runs"][slot]["config"])
    if (record := read_record(place)) is not None:
        job = dataclasses.replace(job, scheduler_id=record.job)

    def train() -> int:
        with importing_torch():
            import torch._dynamo  # noqa: F401  torch's optimizers import it

            from llama_c4.run.train import run_training

        return run_training(job.config)

    code = run_hydra_job(job, train)
    if code:
        raise SystemExit(code)


def slurm_job(call: str, folder: str, stage: str, slot: int) -> None:
    """A job of SLURM. The call stands in the manifest as well; here it names the job in what SLURM keeps of it.

    Raises:
        SystemExit: Unless the slot ended well.
    """
    _listen()
    environ = os.environ
    number = environ["SLURM_JOB_ID"]
    array = environ.get("SLURM_ARRAY_JOB_ID")
    job = number if array is None else f"{array}_{environ['SLURM_ARRAY_TASK_ID']}"
    place = SlotPlace(Path(folder), stage, slot)
    _write_console_to(place.log)
    before = read_record(place)
    if before is not None and before.job == job and before.state in GOOD:
        # SLURM 24 does so after a preemption with grace, however long the job went on after that.
        print("started again, but it has ended well; nothing is left to do", flush=True)
        return
    start = begin(Path(folder), stage, slot, job=job)
    _announce(start)
    keep_to_cores(allocated_cores(environ), os.environ)
    restarts, most = restarts_so_far(environ), start.submission.resources.restarts or 0
    ending = _too_often(restarts) if restarts > most else perform(start)
    start.write(ending)
    if ending.state == "stopped":
        ending = _again(start, ending, job, restarts=restarts, most=most)
    _leave(ending)


def _again(start: Start, ending: Ending, job: str, *, restarts: int, most: int) -> Ending:
    """Put a stopped job back into the queue, if that is what is wanted; its record says already that it waits."""
    if restarts >= most:
        final = _too_often(restarts)
    else:
        reason = count_timeout(start, job) or requeue(job)
        if not reason:
            print("left to SLURM, which starts it again unless it is cancelled", flush=True)
            return ending
        final = Ending("failed", reason, ending.code)
    start.write(final)
    print(final.reason, file=sys.stderr)
    return final


def _too_often(restarts: int) -> Ending:
    reason = f"was started again {restarts} times, the limit of hydra.launcher.restarts; repeat the command to resume"
    return Ending("failed", reason, EXIT_STOPPED)


def main(argv: Sequence[str] | None = None) -> None:
    """A job of this machine."""
    parser = argparse.ArgumentParser(prog="python -m llama_c4.launch.entry")
    parser.add_argument("folder", type=Path)
    parser.add_argument("stage")
    parser.add_argument("slot", type=int)
    parser.add_argument("--device", type=int, default=None)
    args = parser.parse_args(argv)
    place = SlotPlace(args.folder, args.stage, args.slot)
    try:
        lock = FolderLock(place.lock.parent, place.lock.name)  # to the end of the process
    except FolderBusy:
        return  # it runs already, started by a driver that has died since
    if was_cancelled(place):
        lock.release()
        return
    _listen()
    start = begin(args.folder, args.stage, args.slot, job=None, device=args.device)
    _announce(start)
    ending = perform(start)
    start.write(ending)
    _leave(ending)


def _listen() -> None:
    """Catch the signals to stop from now on to the end of the process. What comes before training counts there, and
    what comes after it must not kill the process on its way out."""
    StopRequest().__enter__()


def _write_console_to(path: Path) -> None:
    """Everything that this process and its children print goes to the end of a file."""
    print(f"console: {path}", flush=True)
    with path.open("ab") as file:
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
            os.dup2(file.fileno(), stream.fileno())


def _announce(start: Start) -> None:
    record = start.record
    print(
        f"--- {start.place.stage} {start.place.slot}, start {record.starts}, job {record.job or record.pid}, "
        f"{record.host}, {record.time}",
        flush=True,
    )


def _leave(ending: Ending) -> None:
    sys.stdout.flush()
    if ending.code:
        raise SystemExit(ending.code)


if __name__ == "__main__":
    main()
