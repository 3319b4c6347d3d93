"""A file-based job queue, shared by the launchers without a scheduler (`local` and `debug`).

The manifest (manifest.jsonl) lists the submitted jobs by stage (job array) and slot (index in the stage), and each job
writes a status record.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path

from llama_c4.launch.manifest import (
    Submission,
    create_submission,
    find_latest_submission,
    read_manifest,
    record_event,
    record_submitting,
)
from llama_c4.launch.paths import SlotPaths, SlotRecord, make_folders, read_record, write_record
from llama_c4.launch.stages import DONE_STATES, SlotStatus, Stage
from llama_c4.runtime.code_version import compute_source_sha256
from llama_c4.runtime.outcome import JobState

IsAlive = Callable[[SlotPaths], bool]


def enqueue(folder: Path, stages: Sequence[Stage], *, cluster: str, is_alive: IsAlive) -> None:
    """Add the new, failed, stopped and cancelled jobs to the manifest.

    Args:
        cluster: The launcher's name.
        is_alive: Checks whether a job's process is running.
    """
    code_hash = compute_source_sha256()
    for stage in stages:
        make_folders(folder, stage.name)
        stage_statuses = read_statuses(folder, [stage], is_alive=is_alive)
        submissions = read_manifest(folder)
        queued = {
            s.slot
            for s in stage_statuses
            if s.state == "pending" and find_latest_submission(submissions, stage.name, s.slot) is not None
        }
        slots = [s.slot for s in stage_statuses if s.state not in (*DONE_STATES, "running") and s.slot not in queued]
        if slots:
            submission = create_submission(folder, stage, slots, cluster=cluster, source_hash=code_hash)
            record_submitting(folder, submission)
            record_event(folder, "submitted", submission, job=None)


def read_statuses(folder: Path, stages: Sequence[Stage], *, is_alive: IsAlive) -> list[SlotStatus]:
    """Derive each job's status from its record and from whether its process is alive."""
    submissions = read_manifest(folder)
    return [
        _read_status(folder, submissions, stage.name, slot, is_alive)
        for stage in stages
        for slot in range(stage.num_slots)
    ]


def _read_status(
    folder: Path, submissions: Sequence[Submission], stage: str, slot: int, is_alive: IsAlive
) -> SlotStatus:
    paths = SlotPaths(folder, stage, slot)
    submission, record = find_latest_submission(submissions, stage, slot), read_record(paths)
    if record is None or submission is None:
        return SlotStatus(stage=stage, slot=slot, state="pending")
    state: JobState = record.state
    reason = record.reason
    if is_alive(paths):
        state, reason = "running", ""
    elif record.submission != submission.name:
        state, reason = "pending", ""
    elif record.state == "running":
        state, reason = (
            "failed",
            "the process exited without recording a result (it was killed, or the machine went down)",
        )
    job = None if record.pid is None else str(record.pid)
    # `starts` is the number of attempts.
    return SlotStatus(stage=stage, slot=slot, state=state, job=job, starts=record.starts, reason=reason)


def end_pending_job(folder: Path, status: SlotStatus, state: JobState, reason: str) -> None:
    """Record the final state of a pending job that will not run."""
    paths = SlotPaths(folder, status.stage, status.slot)
    submission = find_latest_submission(read_manifest(folder), status.stage, status.slot)
    if submission is not None:
        record = SlotRecord(state=state, submission=submission.name, starts=status.starts, reason=reason)
        write_record(paths, record)


def set_final_state(folder: Path, status: SlotStatus, state: JobState, reason: str) -> None:
    """Overwrite the state and reason in a job's existing record."""
    paths = SlotPaths(folder, status.stage, status.slot)
    record = read_record(paths)
    if record is not None:
        write_record(paths, dataclasses.replace(record, state=state, reason=reason))
