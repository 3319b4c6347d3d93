"""How a slot stands, from its record, the queue and the accounts; pure.

The slot's own word about its end counts most, then the queue, then the accounts, which come late. What none of them
knows is unknown and never a failure.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from llama_c4.launch.manifest import Submission
from llama_c4.launch.paths import SlotRecord
from llama_c4.launch.slurm.scheduler import AT_WORK, PREEMPTED, WAITING, Queued
from llama_c4.launch.stages import ENDED, SlotState, SlotStatus


@dataclass(frozen=True)
class Observed:
    """A slot.

    Attributes:
        is_live: Whether it is in the queue; None where squeue did not answer.
    """

    status: SlotStatus
    is_live: bool | None


def see(
    stage: str,
    slot: int,
    *,
    submission: Submission | None,
    record: SlotRecord | None,
    queue: Mapping[str, Queued] | None,
    accounts: Mapping[str, str],
) -> Observed:
    """How a slot stands.

    Args:
        submission: The one it belongs to now; None before any.
        record: What it wrote last.
        queue: Job → its row in the queue; None where squeue did not answer.
        accounts: Job → its last state in the accounts.
    """
    starts = 0 if record is None else record.starts
    if submission is None or submission.job is None:
        return Observed(SlotStatus(stage=stage, slot=slot, state="pending", starts=starts), is_live=False)
    job = submission.job_of(slot) or ""
    own = record if record is not None and record.submission == submission.name else None
    row = None if queue is None else queue.get(job)
    is_live = None if queue is None else row is not None and row.is_live
    if own is not None and own.state in ENDED:
        state, reason = own.state, own.reason
    elif row is not None:
        state, reason = _of_scheduler(row.state, own)
        reason = reason or (row.reason if state == "pending" and row.reason != "None" else "")
    elif job in accounts and not (queue is None and accounts[job] == PREEMPTED):  # which may be back in the queue
        state, reason = _of_scheduler(accounts[job], own)
        if state in ("pending", "running"):
            # The accounts are behind the queue, which has this job no more, or it did not answer.
            state, reason = ("stopped" if own else "unknown"), "no longer in the queue; the accounts are not up to date"
    else:
        state, reason = _of_nothing(submission, slot, own, is_queue_known=queue is not None)
    return Observed(SlotStatus(stage=stage, slot=slot, state=state, job=job, starts=starts, reason=reason), is_live)


def _of_scheduler(word: str, own: SlotRecord | None) -> tuple[SlotState, str]:
    if word in WAITING:
        return ("pending", "") if own is None else ("stopped", own.reason or "waits for its next start")
    if word in AT_WORK:
        return "running", ""
    if word == "COMPLETED":
        return "succeeded", ""
    if word == PREEMPTED:
        return "cancelled", "preempted, and SLURM starts it no more; the same command submits it again"
    if word.startswith("CANCELLED"):
        return "cancelled", "cancelled"
    how = "it was killed, or its process died" if word == "FAILED" else "as SLURM calls it"
    return "failed", f"{word}: {how}"


def _of_nothing(
    submission: Submission, slot: int, own: SlotRecord | None, *, is_queue_known: bool
) -> tuple[SlotState, str]:
    if slot in submission.cancelled:
        return "cancelled", "cancelled"
    if not is_queue_known:
        return "unknown", "squeue does not answer"
    if own is not None and own.state == "stopped":
        return "stopped", f"{own.reason}; it is in the queue no more"
    return "unknown", "neither the queue nor the accounts know its job"
