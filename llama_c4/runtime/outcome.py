"""The outcome of a job, which every launcher derives and reports in the same way."""

import traceback
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from llama_c4.config.errors import DivergedError, TrainingError, UserError, is_reraised
from llama_c4.config.formatting import format_count
from llama_c4.log import get_logger, log_full_error
from llama_c4.runtime.atomic_io import explain_disk_errors
from llama_c4.runtime.machine_names import name_this_machine
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED, STOP_EXIT_CODES

logger = get_logger(__name__)

JobState = Literal[
    "deferred", "pending", "running", "succeeded", "failed", "diverged", "stopped", "cancelled", "skipped", "unknown"
]
"""The state of a job.

`deferred`: not submitted yet, because SLURM limits the number of jobs in its queue.
`stopped`: preempted or interrupted, and waiting for its next attempt. `skipped`: not needed by the stage's plan.
`unknown`: neither the job's status file nor the scheduler gives a result.
"""
NO_RESULT = "the process exited without recording a result (it was killed, or the machine went down)"


class JobOutcome(NamedTuple):
    """The state in which a job has ended, the reason for it, and the exit code of a process that ran only this job."""

    state: JobState
    reason: str = ""
    exit_code: int = 0

    @classmethod
    def from_failure(cls, reason: str, exit_code: int) -> JobOutcome:
        """Describe a failure in this process, with the name of its machine."""
        return cls("failed", name_this_machine(reason), exit_code)

    @classmethod
    def from_exit_code(cls, exit_code: int) -> JobOutcome:
        """Interpret the exit code of a job that has not raised an error."""
        if exit_code in STOP_EXIT_CODES:
            return cls("stopped", "stopped by a signal or deadline; resumes from its latest checkpoint", exit_code)
        return cls.from_failure(f"exit code {exit_code}", exit_code) if exit_code else cls("succeeded")

    @classmethod
    def from_error(cls, error: BaseException) -> JobOutcome:
        """Interpret the exception that has ended a job."""
        if isinstance(error, KeyboardInterrupt):
            return cls("stopped", "interrupted", EXIT_INTERRUPTED)
        if isinstance(error, SystemExit):
            if isinstance(error.code, int) and 0 < error.code < 256:
                return cls.from_exit_code(error.code)
            return cls.from_failure(f"sys.exit({error.code!r}) ended the job before it had finished", 1)
        if isinstance(error, DivergedError):
            return cls("diverged", str(error), error.exit_code)
        if isinstance(error, UserError | TrainingError):
            return cls.from_failure(str(error), error.exit_code)
        return cls.from_failure(f"{type(error).__name__}: {error}", 1)


def run_job(
    job: Callable[[], int | None], *, log_prefix: str = "", propagate: tuple[type[Exception], ...] = ()
) -> JobOutcome:
    """Call a function that returns an exit code or nothing. An error is logged and becomes the outcome.

    Args:
        propagate: The errors to raise instead, because later jobs could not run either.
    """
    try:
        with explain_disk_errors():
            return JobOutcome.from_exit_code(job() or 0)
    except propagate:
        raise
    except (Exception, KeyboardInterrupt, SystemExit) as error:
        if is_reraised(error):
            raise
        outcome = JobOutcome.from_error(error)
        if isinstance(error, Exception) and not isinstance(error, UserError | TrainingError):
            traceback.print_exc()
        elif outcome.state != "stopped":
            log_full_error(error)
            logger.error(f"{log_prefix}{outcome.reason}")
        return outcome


def report_outcomes(outcomes: Sequence[tuple[str, JobOutcome]]) -> int:
    """Log the jobs that did not succeed, and return the command's exit code.

    Args:
        outcomes: The name and outcome of each job.
    Returns:
        The exit code of a stopped job (75 or 130) if there is one, 1 if a job failed or diverged, and otherwise 0.
    """
    stopped = []
    failures = []
    for name, outcome in outcomes:
        if outcome.state == "stopped":
            stopped.append(outcome)
        elif outcome.exit_code:
            state_prefix = f"{outcome.state}: " if outcome.state in ("diverged", "unknown") else ""
            reason = outcome.reason or "reason unknown"
            failures.append(f"{name}: {state_prefix}{reason}")

    if failures:
        is_incomplete = any(outcome.state in ("cancelled", "pending", "deferred") for _, outcome in outcomes)
        verb = "did not finish" if is_incomplete else "failed"
        logger.error("\n  ".join([f"{len(failures)} of {len(outcomes)} jobs {verb}:", *failures]))
    if stopped:
        advice = "run the same command to resume, or `llama-c4 resume FOLDER` after an upgrade or a config edit"
        logger.error(f"{format_count(len(stopped), 'job')} interrupted; {advice}")
        return stopped[0].exit_code
    return 1 if failures else 0
