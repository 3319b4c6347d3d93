"""Find the jobs that earlier sweeps submitted for the same run folders, and wait for them.

Earlier sweeps are found in the `sweeps/` subdirectory of each output directory, which holds the sweeps' folders or
symlinks to them. A slot is the index of a job in its sweep.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from llama_c4.config.compose import load_config
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import quote_path
from llama_c4.config.identity import list_recipe_differences, recipe_identity, run_folder
from llama_c4.config.sweep import Job
from llama_c4.launch.manifest import find_latest_submission, read_manifest
from llama_c4.launch.paths import JOB_MANIFEST_FILE, SlotPaths, read_record
from llama_c4.launch.slurm import cluster as slurm
from llama_c4.launch.slurm.scheduler import SchedulerError
from llama_c4.launch.stages import DONE_STATES, SlotStatus, load_cluster
from llama_c4.log import get_logger
from llama_c4.run.state import inspect_run
from llama_c4.runtime.atomic_io import read_json

logger = get_logger(__name__)

SWEEP_STAGE_NAME = "sweep"


@dataclass(frozen=True)
class SubmittedRun:
    """A job of this command whose run was already submitted.

    Attributes:
        folder: The folder of the sweep that submitted the run.
        slot: The run's index in that sweep.
        is_active: True if the run is queued or running; False if it has finished or diverged.
    """

    job: Job
    folder: Path
    slot: int
    is_active: bool


def list_sweep_dirs(jobs: Sequence[Job]) -> list[Path]:
    """List the `sweeps/` directory of each distinct output directory, in job order."""
    return list(dict.fromkeys(Path(job.config.run.output_dir) / "sweeps" for job in jobs))


def list_sweep_folders(jobs: Sequence[Job]) -> list[Path]:
    """List the folders of the sweeps that have submitted runs in these jobs' output directories."""
    folders: dict[Path, Path] = {}
    for directory in list_sweep_dirs(jobs):
        for folder in sorted(manifest.parent for manifest in directory.glob(f"*/{JOB_MANIFEST_FILE}")):
            folders.setdefault(folder.resolve(), folder.resolve() if folder.is_symlink() else folder)
    return list(folders.values())


def read_planned_runs(folder: Path) -> list[dict[str, str]]:
    """Read a sweep's plan.json, one entry per slot. Raises CheckpointError if it is missing or corrupt."""
    path = SlotPaths(folder, SWEEP_STAGE_NAME, 0).plan
    with suppress(KeyError, TypeError):
        runs: list[dict[str, str]] = read_json(path)["runs"]
        if runs and all(isinstance(run[key], str) for run in runs for key in ("run", "config")):
            return runs
    raise CheckpointError(f"{path}: expected a list of runs. Restore the file, or remove {folder} once its jobs end.")


def find_submitted(jobs: Sequence[Job], current_folder: Path, *, on: str) -> list[SubmittedRun]:
    """Find the jobs that any sweep has queued or running, or that a sweep on the launcher `on` has completed.

    Raises:
        ConfigError: A queued or running job uses one of the run folders with a different config.
        SchedulerError: SLURM did not respond.
    """
    folders = {current_folder.resolve(): current_folder}
    for folder in list_sweep_folders(jobs):
        folders.setdefault(folder.resolve(), folder)
    jobs_by_run_folder = {run_folder(job.config).resolve(): job for job in jobs}
    by_job_number: dict[int, SubmittedRun] = {}
    for folder in folders.values():
        try:
            for run in _match_slots(folder, jobs_by_run_folder, on):
                if run.job.number not in by_job_number or run.is_active > by_job_number[run.job.number].is_active:
                    by_job_number[run.job.number] = run
        except CheckpointError as error:  # one corrupt folder must not block every later sweep
            if folder == current_folder:
                raise
            logger.warning(f"cannot check {folder} for queued runs: {error}")
    return list(by_job_number.values())


def _match_slots(folder: Path, jobs_by_run_folder: dict[Path, Job], on: str) -> Iterator[SubmittedRun]:
    if not (submissions := read_manifest(folder)):
        return
    submission, plan = submissions[-1], read_planned_runs(folder)
    jobs = {
        slot: job
        for slot, run in enumerate(plan)
        if (job := jobs_by_run_folder.get(Path(submission.cwd, run["run"]).resolve()))
    }
    done = {
        slot: record.state
        for slot in jobs
        if (record := read_record(SlotPaths(folder, SWEEP_STAGE_NAME, slot)))
        and record.state in DONE_STATES
        and (latest := find_latest_submission(submissions, SWEEP_STAGE_NAME, slot))
        and latest.name == record.submission
    }
    active = (
        load_cluster(submission.cluster).find_active(folder, submission.as_stage) - done.keys()
        if jobs.keys() - done
        else set()
    )
    for slot, job in jobs.items():
        is_done = slot in done and submission.cluster == on
        if slot not in active and not (is_done and inspect_run(job.config, in_sweep=True).ended_as(done[slot])):
            continue
        config_file = folder / plan[slot]["config"]
        # "recipe" is the hash of the settings that affect the run's result.
        if (plan[slot].get("recipe") or recipe_identity(load_config(config_file))) == recipe_identity(job.config):
            yield SubmittedRun(job, folder, slot, slot in active)
        elif slot in active:
            changes = ", ".join(list_recipe_differences(load_config(config_file), job.config))
            raise ConfigError(
                f"{run_folder(job.config)}: a queued or running job trains another recipe there ({changes}). Choose "
                f"another hydra.sweep.dir or run.name, or run `llama-c4 jobs {quote_path(folder)} --cancel`."
            )


def wait_for_slots(folder: Path, slots: set[int]) -> list[SlotStatus]:
    """Wait until some slots of a sweep have left the queue, without starting or waiting for its other slots."""
    submission = read_manifest(folder)[-1]
    cluster, poll_seconds, last_active_time = (
        load_cluster(submission.cluster),
        slurm.FIRST_POLL_SECONDS,
        time.monotonic(),
    )
    while True:
        with suppress(SchedulerError):  # if the SLURM controller is busy, try again at the next poll
            if slots & cluster.find_active(folder, submission.as_stage):
                last_active_time = time.monotonic()
            else:
                statuses = [
                    status for status in cluster.read_statuses(folder, [submission.as_stage]) if status.slot in slots
                ]
                # Accounting lags behind the queue, so wait a limited time for unknown states to resolve.
                is_overdue = time.monotonic() - last_active_time > slurm.ACCOUNTING_TIMEOUT_SECONDS
                if is_overdue or all(status.state != "unknown" for status in statuses):
                    # A local or deferred job waits forever if the process that would start it has died.
                    return [replace(s, state="stopped") if s.state in ("pending", "deferred") else s for s in statuses]
        time.sleep(poll_seconds)
        poll_seconds = min(slurm.LAST_POLL_SECONDS, poll_seconds * 1.2)
