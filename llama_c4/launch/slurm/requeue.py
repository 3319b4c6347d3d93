"""Let a SLURM job requeue itself after a stop signal, unless it was cancelled or makes no progress."""

import os
import re
import shlex
import shutil
import time
from collections.abc import Mapping
from datetime import datetime, timedelta
from pathlib import Path

from llama_c4.launch.job import Attempt
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.scheduler import SchedulerError, parse_time_limit
from llama_c4.runtime.atomic_io import read_json, write_json

MAX_ATTEMPTS = 5
PAUSE_SECONDS = 2.0
MAX_STALLS = 3
"""A job fails after this many consecutive attempts that end without progress."""
TERMINATING_STATES = ("COMPLETING", "CANCELLED", "PREEMPTED", "REQUEUED", "EXPEDITING", "PENDING")
"""States of a job that SLURM has begun to terminate."""
TIME_LIMIT = "TimeLimit"
EARLY_SIGNAL_SECONDS = 60
"""SLURM may send the warning signal this much earlier than requested."""
REQUEST_VARIABLE = "LLAMA_C4_REQUEUE_FILE"
"""Names the file that a job without scontrol, as in a container, creates to have its batch script requeue it."""
_PREEMPTED = re.compile(r"\bPreemptTime=\d")


def read_restart_count(environ: Mapping[str, str]) -> int:
    """Return the number of times that SLURM has restarted this job."""
    text = environ.get("SLURM_RESTART_COUNT", "")
    return int(text) if text.isdigit() else 0


def build_script_lines(folder: Path) -> tuple[list[str], list[str]]:
    """Build the bash commands before and after srun that requeue a job on request; see `REQUEST_VARIABLE`.

    Cancelling a job kills its batch script, so a cancelled job stays cancelled.
    """
    file = f"{shlex.quote(str(folder))}/$SLURM_JOB_ID.${{SLURM_RESTART_COUNT:-0}}.requeue"
    # Expands to ARRAY_TASK for an array task, and otherwise to the job's id; see `requeue`.
    job = "${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_}${SLURM_ARRAY_TASK_ID:-$SLURM_JOB_ID}"
    retry = f"for _ in {{1..{MAX_ATTEMPTS}}}; do scontrol requeue {job} && break; sleep {PAUSE_SECONDS:g}; done"
    after = ["code=$?", f'if rm "${REQUEST_VARIABLE}" 2>/dev/null; then {retry}; fi', "exit $code"]
    return [f"export {REQUEST_VARIABLE}={file}", "set +e"], after


def requeue(job: str) -> str:
    """Requeue a running job, unless SLURM is already cancelling or requeueing it.

    A cancelled job must stay cancelled. Two kinds of terminating jobs are still requeued here, because SLURM would not
    restart them: jobs that reached the time limit while saving, and jobs preempted under PreemptMode=CANCEL.

    Args:
        job: The job id, or `<array_id>_<task_id>` for an array task. Do not pass a task's SLURM_JOB_ID: for one task it
            equals the array id, so scontrol would requeue the whole array, including cancelled and finished tasks.
    Returns:
        An error message if requeueing failed; "" if the job was requeued or is left to SLURM.
    """
    if shutil.which("scontrol") is None:
        if request := os.environ.get(REQUEST_VARIABLE):
            Path(request).touch()
            return ""
        return (
            "the checkpoint is saved, but the job has no scontrol to requeue itself; run the same command to resume. "
            "In a container, keep hydra.launcher.use_srun=true and pass on the job's environment variables"
        )
    reason = ""
    for attempt in range(MAX_ATTEMPTS):
        if attempt:
            time.sleep(PAUSE_SECONDS)
        if _must_not_requeue(job):
            return ""
        try:
            scheduler.requeue(job)
        except SchedulerError as error:
            reason = error.reason or str(error)
            if "pending" not in reason.lower():
                continue
        return ""
    return f"the checkpoint is saved, but `scontrol requeue {job}` failed: {reason}; run the same command to resume"


def record_timeout_and_check_limit(attempt: Attempt, job: str) -> str:
    """If the job stopped at its time limit, record the timeout and check the total against `max_num_timeout`.

    Args:
        attempt: The current start of the job.
        job: The job id, as for `requeue`.
    Returns:
        An error message if the job has timed out too often to be requeued; otherwise "".
    """
    resources = attempt.submission.resources
    if resources.max_num_timeout is None:
        return ""
    if shutil.which("scontrol") and not _is_at_time_limit(job, resources.signal_seconds or 0):
        return ""  # without scontrol the cause is unknown, so every stop counts
    path = attempt.paths.record.with_suffix(".timeouts")
    name = attempt.submission.name
    previous = read_json(path) if path.exists() else {}
    timeouts = previous.get(name, 0) + 1
    write_json(path, {name: timeouts})
    if timeouts <= resources.max_num_timeout:
        return ""
    return (
        f"reached its time limit, and {resources.describe('max_num_timeout')} allows no more requeues; "
        "run the same command to resume"
    )


def record_stall_and_check_limit(attempt: Attempt, job: str) -> str:
    """Record a stopped attempt that made no progress, and check the number of consecutive stalls against `MAX_STALLS`.

    An attempt that SLURM has cut short, as in a preemption, neither counts as a stall nor resets the count.

    Args:
        job: The job id, as for `requeue`.
    Returns:
        An error message if the job must not be requeued; otherwise "".
    """
    path = attempt.paths.record.with_suffix(".stalls")
    name = attempt.submission.name
    number = attempt.record.attempts
    previous = read_json(path) if path.exists() else {}
    is_consecutive = previous.get("submission") == name and previous.get("attempt") == number - 1
    stalls = previous["stalls"] if is_consecutive else 0
    if not _may_be_cut_short(job):
        stalls += 1
    write_json(path, {"submission": name, "attempt": number, "stalls": stalls})
    if stalls < MAX_STALLS:
        return ""
    resources = attempt.submission.resources
    limit = "" if resources.time is None else f" ({resources.describe('time')})"
    return (
        f"made no progress in {stalls} consecutive attempts: each was stopped before it had saved any new work. An "
        "attempt needs time to start and compile, and for one step that cannot resume, such as a validation on the "
        f"subset or `evaluate` of one checkpoint. Raise the time limit{limit} with hydra.launcher.timeout_min, and "
        "training.stop_after_minutes if it is set; then run the same command to resume"
    )


def _may_be_cut_short(job: str) -> bool:
    """Check whether SLURM may have ended the attempt early, by a preemption, requeue or cancellation."""
    if shutil.which("scontrol") is None:
        return False  # the cause is never known, so every stop counts
    details = _show_task(job)
    if not details or _PREEMPTED.search(details):
        return True
    return _is_terminating_early(details)


def _is_at_time_limit(job: str, signal_seconds: int) -> bool:
    details = _show_task(job)
    times = re.search(r"\bRunTime=([\d:-]+) TimeLimit=(\S+)", details)
    if times is None or times[1] == "00:00:00" or _PREEMPTED.search(details):
        return False
    run_seconds, limit_seconds = map(parse_time_limit, times.groups())
    return limit_seconds - run_seconds <= signal_seconds + EARLY_SIGNAL_SECONDS


def is_preempted(job: str) -> bool:
    """Check whether SLURM has begun to preempt the current attempt of a job, given as for `requeue`."""
    return _PREEMPTED.search(_show_task(job)) is not None


def _show_task(job: str) -> str:
    """Return the job's line of `scontrol show job`; empty if the controller does not respond."""
    try:
        text = scheduler.show_job(job)
    except SchedulerError:
        return ""
    array, _, task = job.partition("_")
    pattern = rf"JobId=\d+ ArrayJobId={array} ArrayTaskId={task} " if task else f"JobId={job} "
    return next((line for line in text.splitlines() if re.match(pattern, line)), "")


def _must_not_requeue(job: str) -> bool:
    """Check whether SLURM is terminating the job for a reason other than its time limit or a preemption."""
    details = _show_task(job)
    return _is_terminating_early(details) and not _is_ended_by_preemption(details)


def _is_terminating_early(details: str) -> bool:
    """Check whether SLURM is terminating the job for a reason other than its time limit."""
    match = re.search(r"\bJobState=(\w+)(?: Reason=(\w+))?", details)
    if match is None:
        return False
    state, reason = match.groups()
    return state in TERMINATING_STATES and reason != TIME_LIMIT


def _is_ended_by_preemption(details: str) -> bool:
    """Check whether a preemption ended the job. A job cancelled in the grace period has EndTime after PreemptTime."""
    match = re.search(r" EndTime=([\dT:-]{19}) .* PreemptTime=([\dT:-]{19})", details)
    if match is None:
        return False
    ended, preempted = map(datetime.fromisoformat, match.groups())
    return ended - preempted <= timedelta(seconds=1)  # SLURM reads the clock separately for each timestamp
