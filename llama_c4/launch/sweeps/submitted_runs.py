"""Find the jobs that earlier sweeps submitted for the same run folders, and wait for them.

Earlier sweeps are found in the `sweeps/` subdirectory of each output directory, which holds the sweeps' folders or
symlinks to them.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import quote_path
from llama_c4.config.identity import list_recipe_differences, recipe_identity, run_folder
from llama_c4.config.stored import load_config
from llama_c4.launch.job_arrays import DONE_STATES, JobStatus, load_cluster
from llama_c4.launch.manifest import find_latest_submission, read_manifest
from llama_c4.launch.paths import JOB_MANIFEST_FILE, JobPaths, plan_file, read_record
from llama_c4.launch.slurm import cluster as slurm
from llama_c4.launch.slurm.scheduler import SchedulerError
from llama_c4.log import get_logger
from llama_c4.run.state import inspect_run
from llama_c4.run.sweep import Job
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.file_lookup import exists, list_folder

logger = get_logger(__name__)

SWEEP_ARRAY = "sweep"


@dataclass(frozen=True)
class SubmittedRun:
    """A job of this command whose run was already submitted.

    Attributes:
        folder: The folder of the sweep that submitted the run.
        index: The run's index in that sweep.
        is_active: True if the run is queued or running; False if it has finished or diverged.
    """

    job: Job
    folder: Path
    index: int
    is_active: bool


def list_sweep_dirs(jobs: Sequence[Job]) -> list[Path]:
    """List the `sweeps/` directory of each distinct output directory, in job order."""
    return list(dict.fromkeys(Path(job.config.run.output_dir) / "sweeps" for job in jobs))


def list_sweep_folders(jobs: Sequence[Job]) -> list[Path]:
    """List the folders of the sweeps that have submitted runs in these jobs' output directories."""
    folders: dict[Path, Path] = {}
    for directory in list_sweep_dirs(jobs):
        for folder in list_folder(directory):
            with suppress(PermissionError):  # another user's private sweep must not block this one
                if exists(folder / JOB_MANIFEST_FILE):
                    folders.setdefault(folder.resolve(), folder.resolve() if folder.is_symlink() else folder)
    return list(folders.values())


def read_planned_runs(folder: Path) -> list[dict[str, str]]:
    """Read a sweep's plan.json, one entry per job. Raises CheckpointError if it is missing or corrupt."""
    path = plan_file(folder, SWEEP_ARRAY)
    with suppress(KeyError, TypeError):
        runs: list[dict[str, str]] = read_json(path)["runs"]
        if runs and all(isinstance(run[key], str) for run in runs for key in ("run", "config")):
            return runs
    raise CheckpointError(f"{path}: expected a list of runs. Restore the file, or remove {folder} once its jobs end.")


def find_submitted(jobs: Sequence[Job], current_folder: Path, *, launcher: str) -> list[SubmittedRun]:
    """Find the jobs that any sweep has queued or running, or that a sweep on `launcher` has completed.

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
            for run in _match_jobs(folder, jobs_by_run_folder, launcher):
                earlier = by_job_number.get(run.job.number)
                if earlier is None or (run.is_active and not earlier.is_active):
                    by_job_number[run.job.number] = run
        except CheckpointError as error:  # one corrupt folder must not block every later sweep
            if folder == current_folder:
                raise
            logger.warning(f"cannot check {folder} for queued runs: {error}")
    return list(by_job_number.values())


def _match_jobs(folder: Path, jobs_by_run_folder: dict[Path, Job], launcher: str) -> Iterator[SubmittedRun]:
    """Yield the jobs whose runs the sweep in `folder` has queued, is running or has completed."""
    submissions = read_manifest(folder)
    if not submissions:
        return
    submission = submissions[-1]
    jobs = {}  # index in that sweep → this command's job with the same run folder
    plan = read_planned_runs(folder)
    for index, run in enumerate(plan):
        planned_folder = Path(submission.cwd, run["run"]).resolve()
        if planned_folder in jobs_by_run_folder:
            jobs[index] = jobs_by_run_folder[planned_folder]

    done = {}
    for index in jobs:
        record = read_record(JobPaths(folder, SWEEP_ARRAY, index))
        if record and record.state in DONE_STATES:
            latest = find_latest_submission(submissions, SWEEP_ARRAY, index)
            if latest and latest.name == record.submission:
                done[index] = record.state
    active: set[int] = set()
    if len(done) < len(jobs):  # otherwise the scheduler need not be queried
        active = load_cluster(submission.launcher).find_active(folder, submission.array) - done.keys()

    for index, job in jobs.items():
        is_done = index in done and submission.launcher == launcher
        is_still_done = is_done and inspect_run(job.config, in_sweep=True).ended_as(done[index])
        if index not in active and not is_still_done:
            continue
        config_file = folder / plan[index]["config"]
        planned_recipe = plan[index].get("recipe") or recipe_identity(load_config(config_file))
        if planned_recipe == recipe_identity(job.config):
            yield SubmittedRun(job, folder, index, index in active)
        elif index in active:
            changes = ", ".join(list_recipe_differences(load_config(config_file), job.config))
            raise ConfigError(
                f"{run_folder(job.config)}: a queued or running job trains another recipe there ({changes}). Choose "
                f"another hydra.sweep.dir or run.name, or run `llama-c4 cancel {quote_path(folder)}`."
            )


def wait_for_jobs(folder: Path, indices: set[int]) -> list[JobStatus]:
    """Wait until some jobs of a sweep have left the queue, without starting or waiting for its other jobs."""
    submission = read_manifest(folder)[-1]
    cluster = load_cluster(submission.launcher)
    poll_seconds = slurm.FIRST_POLL_SECONDS
    last_active_time = time.monotonic()
    while True:
        with suppress(SchedulerError):  # if the SLURM controller is busy, try again at the next poll
            if indices & cluster.find_active(folder, submission.array):
                last_active_time = time.monotonic()
            else:
                all_statuses = cluster.read_statuses(folder, [submission.array])
                statuses = [status for status in all_statuses if status.index in indices]
                # Accounting lags behind the queue, so wait a limited time for unknown states to resolve.
                is_overdue = time.monotonic() - last_active_time > slurm.ACCOUNTING_TIMEOUT_SECONDS
                if is_overdue or all(status.state != "unknown" for status in statuses):
                    # A local or deferred job waits forever if the process that would start it has died.
                    return [replace(s, state="stopped") if s.state in ("pending", "deferred") else s for s in statuses]
        time.sleep(poll_seconds)
        poll_seconds = min(slurm.LAST_POLL_SECONDS, poll_seconds * 1.2)
