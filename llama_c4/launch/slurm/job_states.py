"""Derive a job's status from its record, the queue (squeue) and accounting (sacct). Does no I/O.

The record is the status file that the job writes. A final state in the record takes precedence, then the queue, then
accounting, which lags behind. A job that none of them lists is `unknown`, never `failed`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from llama_c4.launch.job_arrays import DONE_STATES, TERMINAL_STATES, JobStatus
from llama_c4.launch.manifest import Submission
from llama_c4.launch.paths import JobRecord
from llama_c4.launch.slurm.scheduler import PENDING_STATES, PREEMPTED, RUNNING_STATES, QueueEntry
from llama_c4.runtime.outcome import JobState


@dataclass(frozen=True)
class Observation:
    """A job's status and its presence in the queue.

    Attributes:
        is_live: True if the job is queued or running; None if squeue did not respond.
    """

    status: JobStatus
    is_live: bool | None


def resolve_status(
    array_name: str,
    index: int,
    *,
    submission: Submission | None,
    record: JobRecord | None,
    queue: Mapping[str, QueueEntry] | None,
    sacct_states: Mapping[str, str],
) -> Observation:
    """Combine the sources of information about one job into its status.

    Args:
        stage: The name of the job's array.
        slot: The job's index in its stage.
        submission: The job's latest submission; None if it was never submitted.
        record: The status file that the job last wrote.
        queue: Job id → squeue row; None if squeue did not respond.
        sacct_states: Job id → latest state in sacct.
    """
    num_attempts = 0 if record is None else record.attempts
    if submission is None or submission.job is None:
        state: JobState = "pending"
        if submission is not None and submission.step == "deferred":
            state = "cancelled" if index in submission.cancelled else "deferred"
        reason = "cancelled" if state == "cancelled" else ""
        return Observation(
            JobStatus(array_name=array_name, index=index, state=state, attempts=num_attempts, reason=reason), False
        )
    job = submission.format_job_id(index) or ""
    current_record = record if record is not None and record.submission == submission.name else None
    row = None if queue is None else queue.get(job)
    is_live = None if queue is None else row is not None and row.is_live
    # Rank 0 records a failure if it loses another rank, but SLURM requeues the job if a node failure was the cause.
    may_restart = is_live and submission.resources.num_tasks > 1
    if current_record is not None and current_record.state in (DONE_STATES if may_restart else TERMINAL_STATES):
        state, reason = current_record.state, current_record.reason
    elif row is not None:
        state, reason = _translate_slurm_state(row.state, current_record)
        reason = reason or (row.reason if state == "pending" and row.reason != "None" else "")
    elif job in sacct_states and not (queue is None and sacct_states[job] == PREEMPTED):  # it may have been requeued
        state, reason = _translate_slurm_state(sacct_states[job], current_record)
        if state in ("pending", "running"):
            # Either accounting lags behind the queue, which no longer lists the job, or squeue did not respond.
            state, reason = (
                ("stopped" if current_record else "unknown"),
                "no longer in the queue; sacct is not up to date",
            )
    else:
        state, reason = _infer_unlisted_state(submission, index, current_record, has_queue=queue is not None)
    return Observation(
        JobStatus(array_name=array_name, index=index, state=state, job=job, attempts=num_attempts, reason=reason),
        is_live,
    )


def _translate_slurm_state(slurm_state: str, current_record: JobRecord | None) -> tuple[JobState, str]:
    if slurm_state in PENDING_STATES:
        return (
            ("pending", "")
            if current_record is None
            else ("stopped", current_record.reason or "waiting for its next attempt")
        )
    if slurm_state in RUNNING_STATES:
        return "running", ""
    if slurm_state == "COMPLETED":
        return "succeeded", ""
    if slurm_state == PREEMPTED:
        return "cancelled", "preempted and not requeued by SLURM; run the same command to resubmit it"
    if slurm_state.startswith("CANCELLED"):
        return "cancelled", "cancelled"
    explanation = "the process was killed or crashed" if slurm_state == "FAILED" else "reported by SLURM"
    return "failed", f"{slurm_state}: {explanation}"


def _infer_unlisted_state(
    submission: Submission, index: int, current_record: JobRecord | None, *, has_queue: bool
) -> tuple[JobState, str]:
    if index in submission.cancelled:
        return "cancelled", "cancelled"
    if not has_queue:
        return "unknown", "squeue did not respond"
    if current_record is not None and current_record.state == "stopped":
        return "stopped", f"{current_record.reason}; no longer in the queue"
    return "unknown", "neither squeue nor sacct lists the job"
