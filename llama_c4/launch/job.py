"""Run one attempt of a job inside its process, for any launcher, and record the outcome.

A launcher passes only the job folder, the stage (job array) and the slot (the job's index in the stage). The function
to run and its settings are read from the folder's submission log (the manifest). The job writes a status file
(`SlotRecord`) when it starts and when it ends, so its status can be read without asking the scheduler.
"""

from __future__ import annotations

import dataclasses
import importlib
import os
import signal
import socket
import threading
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError, DivergedError, TrainingError, UserError
from llama_c4.config.formatting import current_timestamp
from llama_c4.launch.manifest import Submission, find_latest_submission, read_manifest
from llama_c4.launch.paths import SlotPaths, SlotRecord, count_planned_slots, read_record, write_record
from llama_c4.launch.stages import SlotState
from llama_c4.log import get_logger
from llama_c4.runtime.code_version import compute_source_sha256
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED, STOP_EXIT_CODES

logger = get_logger(__name__)


@dataclass(frozen=True)
class AttemptResult:
    """The final state of an attempt, the reason for it, and the process's exit code."""

    state: SlotState
    reason: str = ""
    exit_code: int = 0


@dataclass(frozen=True)
class Attempt:
    """One attempt of a job: its first start, or a restart.

    Attributes:
        record: The job's record as written when the attempt began.
    """

    paths: SlotPaths
    submission: Submission
    record: SlotRecord

    def write_result(self, result: AttemptResult) -> None:
        """Write the attempt's result to the job's record."""
        write_record(self.paths, dataclasses.replace(self.record, state=result.state, reason=result.reason))


def begin(folder: Path, stage: str, slot: int, *, job: str | None, device: int | None = None) -> Attempt:
    """Look up the job's submission and record the job as running.

    Args:
        job: The scheduler's job id; None for a launcher without a scheduler.
        device: Index of the device that the local launcher assigned.
    Raises:
        CheckpointError: The manifest has no submission of this job.
    """
    paths = SlotPaths(Path(folder), stage, slot)
    submission, previous_record = read_submission(paths), read_record(paths)
    record = SlotRecord(
        state="running",
        submission=submission.name,
        starts=1 + (0 if previous_record is None else previous_record.starts),  # number of attempts
        job=job,
        device=device,
        host=socket.gethostname(),
        pid=os.getpid(),
        time=current_timestamp(),
    )
    write_record(paths, record)
    return Attempt(paths, submission, record)


def read_submission(paths: SlotPaths) -> Submission:
    """Read a job's latest submission. Raises CheckpointError if the manifest has none."""
    submission = find_latest_submission(read_manifest(paths.folder), paths.stage, paths.slot)
    if submission is None:
        raise CheckpointError(
            f"{paths.folder}: the manifest has no job {paths.slot} of stage {paths.stage}. Submit it first."
        )
    return submission


def was_cancelled(paths: SlotPaths) -> bool:
    """Check whether the job's latest submission was cancelled before the job began."""
    record, submission = (
        read_record(paths),
        find_latest_submission(read_manifest(paths.folder), paths.stage, paths.slot),
    )
    is_current = record is not None and submission is not None and record.submission == submission.name
    return is_current and record is not None and record.state == "cancelled"


def perform(start: Attempt) -> AttemptResult:
    """Run the attempt that `begin` returned; see `run_job_function`."""
    return run_job_function(start.paths, start.submission)


def run_job_function(paths: SlotPaths, submission: Submission) -> AttemptResult:
    """Run the job's function without writing its record. Exceptions are logged and converted to a result."""
    try:
        num_planned = count_planned_slots(paths)
        if num_planned is not None and paths.slot >= num_planned:
            return AttemptResult("skipped", "not needed: the stage's plan has fewer runs")
        rejection = check_code_version(submission)
        if rejection:
            logger.error(rejection)
            return AttemptResult("failed", rejection, UserError.exit_code)
        if minutes := submission.resources.timeout_min:
            timer = threading.Timer(60 * minutes, _stop_at_time_limit, [submission])
            timer.daemon = True
            timer.start()
        import_function(submission.call)(paths.folder, paths.stage, paths.slot)
    except SystemExit as stop:
        return _interpret_exit_code(stop.code)
    except KeyboardInterrupt:
        return AttemptResult("stopped", "interrupted", EXIT_INTERRUPTED)
    except DivergedError as error:
        logger.error(str(error))
        return AttemptResult("diverged", str(error), error.exit_code)
    except (UserError, TrainingError) as error:
        logger.error(str(error))
        return AttemptResult("failed", str(error), error.exit_code)
    except Exception as error:  # a job's record must report any crash
        traceback.print_exc()
        return AttemptResult("failed", f"{type(error).__name__}: {error}", 1)
    return AttemptResult("succeeded")


def _stop_at_time_limit(submission: Submission) -> None:
    logger.info(f"{submission.resources.describe('timeout_min')}: time limit reached")
    os.kill(os.getpid(), signal.SIGTERM)


def _interpret_exit_code(exit_code: object) -> AttemptResult:
    if exit_code in STOP_EXIT_CODES:
        return AttemptResult(
            "stopped", "stopped by a signal or deadline; resumes from its latest checkpoint", int(str(exit_code))
        )
    if exit_code in (None, 0):
        return AttemptResult("succeeded")
    return AttemptResult(
        "failed", f"exit code {exit_code}", exit_code if isinstance(exit_code, int) and 0 < exit_code < 256 else 1
    )


def import_function(call: str) -> Callable[..., Any]:
    """Import a function given as `module:function`."""
    module, name = call.split(":")
    function: Callable[..., Any] = getattr(importlib.import_module(module), name)
    return function


def check_code_version(submission: Submission) -> str:
    """Compare the hash of the source code with the hash at submission (`submission.code`).

    Returns:
        An error message if the hashes differ and the launcher setting `code_change` is `refuse`; otherwise "".
    """
    if compute_source_sha256() == submission.code:
        return ""
    message = f"the llama_c4 source code has changed since {submission.name} was submitted"
    if submission.resources.code_change == "refuse":
        setting = submission.resources.describe("code_change")
        return f"{message} ({setting}). Restore the code, or run the same command to resume with the new code"
    logger.info(f"{message}; continuing with the current code")
    return ""
