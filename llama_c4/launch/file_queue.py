"""What the clusters without a scheduler share: slots that wait in files until this process runs them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path

from llama_c4.launch.manifest import Submission, latest, new_submission, note, note_submitting, read_manifest
from llama_c4.launch.paths import SlotPlace, SlotRecord, make_folders, read_record, write_record
from llama_c4.launch.stages import DONE, SlotState, SlotStatus, Stage
from llama_c4.runtime.code_version import source_sha256

IsAlive = Callable[[SlotPlace], bool]


def enqueue(folder: Path, stages: Sequence[Stage], *, cluster: str, is_alive: IsAlive) -> None:
    """Note what has to run: slots that are new, and those that did not end well."""
    code = source_sha256()
    for stage in stages:
        make_folders(folder, stage.name)
        states = statuses(folder, [stage], is_alive=is_alive)
        known = read_manifest(folder)
        queued = {s.slot for s in states if s.state == "pending" and latest(known, stage.name, s.slot) is not None}
        todo = [s.slot for s in states if s.state not in (*DONE, "running") and s.slot not in queued]
        if todo:
            submission = new_submission(folder, stage, todo, cluster=cluster, code=code)
            note_submitting(folder, submission)
            note(folder, "submitted", submission, job=None)


def statuses(folder: Path, stages: Sequence[Stage], *, is_alive: IsAlive) -> list[SlotStatus]:
    """How every slot stands, from its record and whether its process lives."""
    known = read_manifest(folder)
    return [_status(folder, known, stage.name, slot, is_alive) for stage in stages for slot in range(stage.num_slots)]


def _status(folder: Path, known: Sequence[Submission], stage: str, slot: int, is_alive: IsAlive) -> SlotStatus:
    place = SlotPlace(folder, stage, slot)
    submission, record = latest(known, stage, slot), read_record(place)
    if record is None or submission is None:
        return SlotStatus(stage=stage, slot=slot, state="pending")
    state: SlotState = record.state
    reason = record.reason
    if is_alive(place):
        state, reason = "running", ""
    elif record.submission != submission.name:
        state, reason = "pending", ""
    elif record.state == "running":
        state, reason = "failed", "its process ended without a word; it was killed, or the machine went down"
    job = None if record.pid is None else str(record.pid)
    return SlotStatus(stage=stage, slot=slot, state=state, job=job, starts=record.starts, reason=reason)


def end_without_start(folder: Path, status: SlotStatus, state: SlotState, reason: str) -> None:
    """Write down how a slot ended that waits and will not run."""
    place = SlotPlace(folder, status.stage, status.slot)
    submission = latest(read_manifest(folder), status.stage, status.slot)
    if submission is not None:
        record = SlotRecord(state=state, submission=submission.name, starts=status.starts, reason=reason)
        write_record(place, record)


def with_state(folder: Path, status: SlotStatus, state: SlotState, reason: str) -> None:
    """Give the record of a slot another end."""
    place = SlotPlace(folder, status.stage, status.slot)
    record = read_record(place)
    if record is not None:
        write_record(place, dataclasses.replace(record, state=state, reason=reason))
