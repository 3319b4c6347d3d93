"""Run one attempt of a job inside its process, for any launcher, and record the outcome.

The function to run and its settings are read from the manifest. The job writes its `JobRecord` when it starts and when
it ends, so its status can be read without asking the scheduler.
"""

import dataclasses
import os
import pkgutil
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError, ConfigError, UserError
from llama_c4.config.formatting import current_timestamp
from llama_c4.config.shipped_files import read_digests
from llama_c4.launch.copied_env import delete_copied_values
from llama_c4.launch.manifest import Submission, find_latest_submission, read_manifest
from llama_c4.launch.paths import JobPaths, JobRecord, count_planned_jobs, read_record, write_record
from llama_c4.launch.submitted_code import read_job_code
from llama_c4.log import get_logger
from llama_c4.runtime.code_version import compute_source_sha256, is_job_copy
from llama_c4.runtime.hardware.gpu_reservation import read_assigned_gpus
from llama_c4.runtime.outcome import JobOutcome, run_job
from llama_c4.runtime.torch_import import fast_torch_import, preload_dynamo
from llama_c4.runtime.user_code.lazy_imports import resolve_lazy_imports
from llama_c4.runtime.user_code.modules import get_module_name
from llama_c4.storage.checkpoint.paths import is_tuning_folder

logger = get_logger(__name__)

RENAMED_CALLS = {
    "llama_c4.analysis.shares:measure_part": "llama_c4.analysis.jobs:measure_part",
    "llama_c4.analysis.shares:state_result": "llama_c4.analysis.jobs:merge_results",
    "llama_c4.campaign.select:select_slot": "llama_c4.launch.campaign.select:select_slot",
    "llama_c4.launch.campaign.tuning_report:report_slot": "llama_c4.tuning.jobs:report_slot",
    "llama_c4.launch.tune.jobs:report_slot": "llama_c4.tuning.jobs:report_slot",
    "llama_c4.launch.tune.jobs:train_and_advance": "llama_c4.tuning.jobs:train_and_advance",
}
"""Stored name → present name. Add an entry whenever a function that job folders name is moved or renamed."""


@dataclass(frozen=True)
class Attempt:
    """One attempt of a job: its first start, or a restart.

    Attributes:
        record: The job's record as written when the attempt began.
    """

    paths: JobPaths
    submission: Submission
    record: JobRecord

    def write_result(self, result: JobOutcome) -> None:
        """Write the attempt's result to the job's record."""
        write_record(self.paths, dataclasses.replace(self.record, state=result.state, reason=result.reason))
        delete_copied_values(self.paths.folder)


def begin(folder: Path, array_name: str, index: int, *, job: str | None, device: int | None = None) -> Attempt:
    """Look up the job's submission and record the job as running.

    Args:
        job: The scheduler's job id; None for a launcher without a scheduler.
        device: Index of the device that the local launcher assigned.
    Raises:
        CheckpointError: The manifest has no submission of this job.
    """
    paths = JobPaths(Path(folder), array_name, index)
    submission = read_submission(paths)
    previous_record = read_record(paths)
    previous_attempts = 0 if previous_record is None else previous_record.attempts
    record = JobRecord(
        state="running",
        submission=submission.name,
        attempts=previous_attempts + 1,
        job=job,
        device=device,
        gpus=read_assigned_gpus(),
        host=socket.gethostname(),
        pid=os.getpid(),
        time=current_timestamp(),
    )
    write_record(paths, record)
    return Attempt(paths, submission, record)


def read_submission(paths: JobPaths) -> Submission:
    """Read a job's latest submission. Raises CheckpointError if the manifest has none."""
    submission = find_latest_submission(read_manifest(paths.folder), paths.array_name, paths.index)
    if submission is None:
        raise CheckpointError(
            f"{paths.folder}: the manifest has no job {paths.index} of stage {paths.array_name}. Submit it first."
        )
    return submission


def may_restart(paths: JobPaths) -> bool:
    """Check whether a failed job may start again. SLURM requeues a job that has lost a rank to a preemption."""
    submission = read_submission(paths)
    return submission.launcher == "slurm" and submission.resources.num_tasks > 1


def was_cancelled(paths: JobPaths) -> bool:
    """Check whether the job's latest submission was cancelled before the job began."""
    record = read_record(paths)
    submission = find_latest_submission(read_manifest(paths.folder), paths.array_name, paths.index)
    if record is None or submission is None:
        return False
    return record.submission == submission.name and record.state == "cancelled"


def run_job_function(paths: JobPaths, submission: Submission) -> JobOutcome:
    """Run the job's function without writing its record. Exceptions are logged and become the outcome."""
    is_needed = True

    def run() -> int | None:
        nonlocal is_needed
        num_planned = count_planned_jobs(paths)
        is_needed = num_planned is None or paths.index < num_planned
        if not is_needed:
            return None

        try:
            submission.enter_directory()
        except ConfigError as error:  # a function whose output has a relative path repeats the call, and fails
            logger.warning(str(error))
        if not is_job_copy() and compute_source_sha256() != submission.source_hash:
            message = f"the llama_c4 source code has changed since {submission.name} was submitted"
            if submission.resources.code_change == "refuse":
                setting = submission.resources.describe("code_change")
                raise UserError(
                    f"{message} ({setting}). Restore the code, or run the same command to resume with the new code"
                )
            logger.info(f"{message}; continuing with the current code")
        if minutes := submission.resources.timeout_min:
            timer = threading.Timer(60 * minutes, _stop_at_time_limit, [submission])
            timer.daemon = True
            timer.start()

        code = read_job_code(paths)
        with code.pin(paths.folder) if code else nullcontext():
            function = resolve_call(submission.array.call, paths.folder)
            exit_code: int | None = function(paths.folder, paths.array_name, paths.index)
        return exit_code

    outcome = run_job(run)
    return outcome if is_needed else JobOutcome("skipped", "not needed: the stage's plan has fewer runs")


def resolve_call(call: str, folder: Path) -> Callable[..., Any]:
    """Import the function that a job of `folder` names as `module:function`.

    The files keep the stored name, because a job that runs with its own copy of llama_c4 knows only that one.
    """
    call = RENAMED_CALLS.get(call, call)
    if call == "llama_c4.launch.campaign.select:select_slot" and is_tuning_folder(folder):
        call = "llama_c4.tuning.jobs:report_slot"  # a study of version 0.9 has a campaign's selection jobs
    function: Callable[..., Any] = pkgutil.resolve_name(call)
    return function


def import_run_training() -> Callable[..., int]:
    """Import and return `run.train.run_training`. This imports torch, which takes seconds."""
    with fast_torch_import():
        preload_dynamo()
        from llama_c4.run.train import run_training

    return run_training


def _stop_at_time_limit(submission: Submission) -> None:
    logger.info(f"{submission.resources.describe('timeout_min')}: time limit reached")
    os.kill(os.getpid(), signal.SIGTERM)


def import_launch_code() -> None:
    """Import the modules that plan, rank and report runs, if this process could later load them by a `lazy` import.

    Call this before a process trains several runs. A `git pull` during training would otherwise mix two versions.
    """
    packages = ("llama_c4.launch.", "llama_c4.results.", "llama_c4.tuning.")
    modules = [get_module_name(file) for file in read_digests()]
    candidates = {name for name in modules if name.startswith(packages)}
    while pending := sorted((candidates & sys.lazy_modules) - sys.modules.keys()):
        for name in pending:
            import_module(name)
    resolve_lazy_imports(["llama_c4.run.state"])  # only inspecting a finished run uses some of them
