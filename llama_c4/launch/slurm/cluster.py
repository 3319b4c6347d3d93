"""The cluster `slurm`: all stages are submitted at once, and nothing has to stay alive.

A submission is a line in the manifest, an array that is held, its release, and a second line. A submitter that dies in
between leaves at most a held array, which never runs: the next command finds it by its name, cancels it and submits
anew. One that was released already is taken over. So every slot is in the queue exactly once.
"""

from __future__ import annotations

import dataclasses
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import path_word, spans
from llama_c4.launch.manifest import (
    Submission,
    latest,
    new_submission,
    note,
    note_submitting,
    read_manifest,
)
from llama_c4.launch.monitor import Changes
from llama_c4.launch.paths import (
    SlotPlace,
    jobs_folder,
    locate_submitit_folder,
    make_folders,
    make_submitit_folder,
    read_record,
)
from llama_c4.launch.slurm import limits, scheduler
from llama_c4.launch.slurm.environment import cluster_of
from llama_c4.launch.slurm.job_states import Observed, see
from llama_c4.launch.slurm.scheduler import Queued, SchedulerError
from llama_c4.launch.stages import DONE, ENDED, GOOD, SlotStatus, Stage, Tell, hindrance, silent
from llama_c4.runtime.code_version import source_sha256
from llama_c4.runtime.folder_lock import FolderLock

FIRST_POLL_SECONDS = 0.5
LAST_POLL_SECONDS = 15.0
PATIENCE_SECONDS = 60.0
"""How long a job may be out of the queue before its end is no longer waited for: accounts and files come late."""


class SlurmCluster:
    """See `llama_c4.launch.stages.Cluster`."""

    is_here = False

    def __init__(self, *, patience_seconds: float = PATIENCE_SECONDS) -> None:
        self._patience = patience_seconds

    def refusals(self, stages: Sequence[Stage]) -> list[str]:
        return _missing_commands() or limits.refusals(stages)

    def submit(self, folder: Path, stages: Sequence[Stage]) -> None:
        """As in `Cluster`.

        Raises:
            SchedulerError: SLURM refused, or does not answer; says which jobs are missing if others are submitted.
        """
        missing = _missing_commands()
        if missing:
            raise ConfigError(*missing)
        for stage in stages:
            make_folders(folder, stage.name)
            make_submitit_folder(folder, stage.resources)
        with FolderLock(jobs_folder(folder)):
            _settle(folder)
            code = source_sha256()
            before = {submission.name for submission in read_manifest(folder)}
            try:
                for stage in stages:
                    _submit_stage(folder, stage, stages, code)
            except SchedulerError as error:
                new = [s for s in read_manifest(folder) if s.name not in before and s.step == "submitted"]
                if not new:
                    raise
                raise SchedulerError(f"{error}; {_missing_jobs(folder, stages, new)}", reason=error.reason) from error

    def statuses(self, folder: Path, stages: Sequence[Stage]) -> list[SlotStatus]:
        """As in `Cluster`; a slot whose stage can never start is cancelled."""
        return [one.status for one in _with_hindered(_look(folder, stages), stages)]

    def find_active(self, folder: Path, stage: Stage) -> set[int]:
        """As in `Cluster`; empty on a machine without SLURM. Raises SchedulerError if squeue does not answer."""
        seen = [] if _missing_commands() else _look(folder, [stage], must_answer=True)
        return {one.status.slot for one in seen if one.is_live and one.status.state not in DONE}

    def cancel(self, folder: Path, stages: Sequence[Stage]) -> None:
        _settle(folder)
        known = read_manifest(folder)
        live: dict[str, list[int]] = {}
        for one in _look(folder, stages):
            if one.is_live is not False and one.status.state not in ENDED:
                submission = latest(known, one.status.stage, one.status.slot)
                assert submission is not None
                live.setdefault(submission.name, []).append(one.status.slot)
        for submission in known:
            slots = live.get(submission.name, [])
            whole = set(slots) == set(submission.slots)
            jobs = [submission.job] if whole else [submission.job_of(slot) for slot in slots]
            scheduler.cancel([job for job in jobs if job is not None], submission.slurm_cluster)
            if slots:
                note(folder, "cancelled", submission, slots=list(slots))

    def leave(self, folder: Path) -> None:
        """Nothing to do: SLURM has them."""

    def wait(self, folder: Path, stages: Sequence[Stage], *, tell: Tell = silent) -> None:
        """Look ever less often. A job that left the queue without a word is given up after a while, as unknown."""
        changes, pause = Changes(tell), FIRST_POLL_SECONDS
        gone_since: dict[tuple[str, int], float] = {}
        while True:
            now = time.monotonic()
            seen = _with_hindered(_look(folder, stages), stages)
            changes.look([one.status for one in seen])
            open_ones = [one for one in seen if one.status.state not in ENDED]
            gone = [(one.status.stage, one.status.slot) for one in open_ones if one.is_live is False]
            gone_since = {key: gone_since.get(key, now) for key in gone}
            if len(gone) == len(open_ones) and all(now - gone_since[key] >= self._patience for key in gone):
                return
            time.sleep(pause)
            pause = min(LAST_POLL_SECONDS, pause * 1.2)


def _missing_commands() -> list[str]:
    missing = [name for name in ("sbatch", "srun", "squeue", "scontrol") if shutil.which(name) is None]
    return [f"{', '.join(missing)}: no such commands here; is this a machine of a SLURM cluster?"] if missing else []


def _with_hindered(seen: Sequence[Observed], stages: Sequence[Stage]) -> list[Observed]:
    """The slots, those cancelled that were not submitted because their stage can never start."""
    reasons = {stage.name: hindrance(stage, [one.status for one in seen]) for stage in stages}

    def told(one: Observed) -> Observed:
        reason = reasons[one.status.stage]
        if one.status.job is not None or not reason:
            return one
        return dataclasses.replace(one, status=dataclasses.replace(one.status, state="cancelled", reason=reason))

    return [told(one) for one in seen]


def _submit_stage(folder: Path, stage: Stage, stages: Sequence[Stage], code: str) -> None:
    seen = _look(folder, stages, must_answer=True)
    todo = _todo(seen, stage)
    if not todo or hindrance(stage, [_expected(one) for one in seen]):
        return
    known = read_manifest(folder)
    cluster = _cluster(stage, seen, known)
    size = stage.resources.max_array_size or scheduler.max_array_size(cluster)
    before = dependency(stage, seen, known)
    jobs: list[str] = []
    for slots, parallel, behind in chunks(todo, size, stage.resources.parallel):
        conditions = [*before, *([] if behind is None else [f"afterany:{jobs[behind]}"])]
        jobs.append(_submit(folder, stage, slots, parallel, ",".join(conditions) or None, code, cluster))


def _todo(seen: Sequence[Observed], stage: Stage) -> list[int]:
    """The slots of a stage that are to be submitted."""
    own = [one for one in seen if one.status.stage == stage.name]
    return [one.status.slot for one in own if not one.is_live and one.status.state not in DONE]


def _missing_jobs(folder: Path, stages: Sequence[Stage], new: Sequence[Submission]) -> str:
    """Which jobs were not submitted, where these were."""
    seen, sent = _look(folder, stages), {(submission.stage, slot) for submission in new for slot in submission.slots}
    left = {stage.name: [slot for slot in _todo(seen, stage) if (stage.name, slot) not in sent] for stage in stages}
    named = ", ".join(f"{name} {spans(slots)}" for name, slots in left.items() if slots)
    return (
        f"these jobs were not submitted: {named}. The others go on (llama-c4 jobs {path_word(folder)}), and the same "
        "command submits the missing ones"
    )


def _cluster(stage: Stage, seen: Sequence[Observed], known: Sequence[Submission]) -> str | None:
    """Where a stage is submitted to: a job can wait only for jobs of its own cluster."""
    for one in seen:
        submission = latest(known, one.status.stage, one.status.slot)
        if one.is_live and one.status.stage in stage.after and submission is not None:
            return submission.slurm_cluster
    return cluster_of(os.environ)


def chunks(
    slots: Sequence[int], size: int, parallel: int | None
) -> Iterator[tuple[Sequence[int], int | None, int | None]]:
    """Deal slots out to arrays of at most `size` tasks, at most `parallel` of them at a time over all arrays.

    Yields:
        Slots; most at a time; the array, by its place here, that this one waits for, None where it need not.
    """
    parts = [slots[i : i + size] for i in range(0, len(slots), size)]
    if parallel is None:
        yield from ((part, None, None) for part in parts)
        return
    # As many chains of arrays side by side as the cap allows, each with its share of it.
    chains = min(len(parts), parallel)
    for number, part in enumerate(parts):
        share = parallel // chains + (number % chains < parallel % chains)
        yield part, share, number - chains if number >= chains else None


def dependency(stage: Stage, seen: Sequence[Observed], known: Sequence[Submission]) -> list[str]:
    """What sbatch is told to wait for: the jobs of the stages before that are still in the queue.

    What has ended counted already. Where a part of an array has ended or was submitted again, its tasks are named one
    by one.
    """
    word = "afterok" if stage.condition == "succeeded" else "afterany"
    live: dict[str, list[int]] = {}
    for one in seen:
        if one.status.stage in stage.after and one.is_live:
            submission = latest(known, one.status.stage, one.status.slot)
            assert submission is not None
            live.setdefault(submission.name, []).append(one.status.slot)
    jobs: list[str] = []
    for submission in known:
        slots = live.get(submission.name, [])
        if set(slots) == set(submission.slots) and submission.job is not None:
            jobs.append(submission.job)
        else:
            jobs += [job for slot in slots if (job := submission.job_of(slot)) is not None]
    return [f"{word}:{':'.join(jobs)}"] if jobs else []


def _expected(one: Observed) -> SlotStatus:
    """A slot that is in the queue may still end well, whatever its record says of an earlier start."""
    if one.is_live and one.status.state not in GOOD:
        return dataclasses.replace(one.status, state="pending")
    return one.status


def _submit(
    folder: Path,
    stage: Stage,
    slots: Sequence[int],
    parallel: int | None,
    dependency: str | None,
    code: str,
    cluster: str | None,
) -> str:
    from llama_c4.launch.slurm.submitit_adapter import submit_held

    submission = new_submission(folder, stage, slots, cluster="slurm", code=code, slurm_cluster=cluster)
    note_submitting(folder, submission)
    try:
        job = submit_held(
            folder,
            stage.name,
            stage.call,
            slots,
            resources=stage.resources,
            name=submission.name,
            parallel=parallel,
            dependency=dependency,
            cluster=cluster,
        )
    except SchedulerError as error:
        _settle_one(folder, submission, _queue([submission]), reason=str(error))
        raise
    scheduler.release(job, cluster)
    note(folder, "submitted", submission, job=job)
    return job


def _settle(folder: Path) -> None:
    """Find out what became of submissions whose second line is missing."""
    known = read_manifest(folder)
    open_ones = [submission for submission in known if submission.step == "submitting"]
    strays = [submission for submission in known if submission.step == "abandoned"]
    rows = _queue([*open_ones, *strays])
    for submission in strays:  # an sbatch that outlived its submitter may have come through after it was given up
        held = {_number(row) for row in rows if row.is_held and row.name == submission.name}
        scheduler.cancel(sorted(held), submission.slurm_cluster)
    for submission in open_ones:
        _settle_one(folder, submission, [row for row in rows if row.name == submission.name], reason="no job of it")


def _settle_one(folder: Path, submission: Submission, rows: Sequence[Queued], *, reason: str) -> None:
    if rows and not all(row.is_held for row in rows if row.is_live):
        note(folder, "submitted", submission, job=_number(rows[0]))
        return
    started = _job_in_records(folder, submission)
    if started is not None:
        note(folder, "submitted", submission, job=started)
        return
    scheduler.cancel(sorted({_number(row) for row in rows if row.is_live}), submission.slurm_cluster)
    note(folder, "abandoned", submission, reason="was never released" if rows else reason)


def _queue(submissions: Iterable[Submission]) -> list[Queued]:
    """Their jobs, each from the cluster that it was submitted to."""
    found = _by_cluster(submissions).items()
    return [row for cluster, group in found for row in scheduler.queue([s.name for s in group], cluster)]


def _accounting(submissions: Iterable[Submission]) -> dict[str, str]:
    """Job → its last state in the accounts of its cluster."""
    found: dict[str, str] = {}
    for cluster, group in _by_cluster(submissions).items():
        found |= scheduler.accounting([s.job for s in group if s.job is not None], cluster)
    return found


def _by_cluster(submissions: Iterable[Submission]) -> dict[str | None, list[Submission]]:
    found: dict[str | None, list[Submission]] = {}
    for submission in submissions:
        found.setdefault(submission.slurm_cluster, []).append(submission)
    return found


def _number(row: Queued) -> str:
    return row.job.split("_")[0]


def _job_in_records(folder: Path, submission: Submission) -> str | None:
    """The job that a slot of a submission has written down; None where none has started."""
    for slot in submission.slots:
        record = read_record(SlotPlace(folder, submission.stage, slot))
        if record is not None and record.submission == submission.name and record.job is not None:
            return record.job.split("_")[0]
    return None


def _look(folder: Path, stages: Sequence[Stage], *, must_answer: bool = False) -> list[Observed]:
    """Every slot of the stages, by the files, the queue, and where that is not enough the accounts."""
    known = read_manifest(folder)
    slots = [(stage.name, slot) for stage in stages for slot in range(stage.num_slots)]
    of = {key: latest(known, *key) for key in slots}
    submissions = {submission.name: submission for submission in of.values() if submission is not None}
    queue: Mapping[str, Queued] | None
    try:
        queue = {row.job: row for row in _queue(submissions.values())}
    except SchedulerError:
        if must_answer:
            raise
        queue = None
    records = {key: read_record(SlotPlace(folder, *key)) for key in slots}

    def look(accounts: Mapping[str, str]) -> list[Observed]:
        seen = [see(*key, submission=of[key], record=records[key], queue=queue, accounts=accounts) for key in slots]
        return [_with_console(folder, one, of[one.status.stage, one.status.slot]) for one in seen]

    seen = look({})
    asked = {s.name: s for key, one in zip(slots, seen, strict=True) if _is_open(one) and (s := of[key]) is not None}
    return look(_accounting(asked.values())) if asked else seen


def _with_console(folder: Path, one: Observed, submission: Submission | None) -> Observed:
    """A job that failed before our program began in it, such as for want of a module, has said why to SLURM alone."""
    if submission is None:
        return one
    status, stream = one.status, "out" if submission.resources.stderr_to_stdout else "err"
    console = locate_submitit_folder(folder, submission.resources) / f"{status.job}_0_log.{stream}"
    if status.state != "failed" or SlotPlace(folder, status.stage, status.slot).log.exists() or not console.exists():
        return one
    return dataclasses.replace(one, status=dataclasses.replace(status, reason=f"{status.reason}; see {console}"))


def _is_open(one: Observed) -> bool:
    """Whether only the accounts can tell how a slot ended."""
    return one.status.state in ("unknown", "stopped") and not one.is_live
