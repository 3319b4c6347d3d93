"""The `slurm` launcher: submit all stages at once with job dependencies, so that no driver process has to keep running.

A stage is submitted as job arrays, and a slot is the index of a job in its stage. Each submission writes a line to the
manifest (the submission log), submits a job array on hold, releases it, and writes a second line. If the submitting
process dies before the release, the held array never runs: the next command finds it by name, cancels it and submits it
again. If the process dies after the release, the next command finds the array and records it as submitted. Every job is
therefore queued exactly once.
"""

from __future__ import annotations

import dataclasses
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_ranges, quote_path
from llama_c4.launch.job_order import JobRef, find_last_stage, read_predecessors, split_into_waves
from llama_c4.launch.manifest import (
    Submission,
    create_submission,
    find_latest_submission,
    read_manifest,
    record_event,
    record_submitting,
)
from llama_c4.launch.monitor import StatusLogger
from llama_c4.launch.paths import (
    SlotPaths,
    jobs_folder,
    locate_submitit_folder,
    make_folders,
    make_submitit_folder,
    read_record,
)
from llama_c4.launch.slurm import limits, scheduler
from llama_c4.launch.slurm.environment import read_target_cluster
from llama_c4.launch.slurm.job_states import Observation, resolve_status
from llama_c4.launch.slurm.scheduler import QueueEntry, SchedulerError
from llama_c4.launch.stages import DONE_STATES, SUCCESSFUL_STATES, TERMINAL_STATES, SlotStatus, Stage, find_blocker
from llama_c4.runtime.code_version import compute_source_sha256
from llama_c4.runtime.folder_lock import FolderLock

FIRST_POLL_SECONDS = 0.5  # the polling interval grows from this value to LAST_POLL_SECONDS
LAST_POLL_SECONDS = 15.0
ACCOUNTING_TIMEOUT_SECONDS = 60.0
"""Time to wait for the final state of a job that has left the queue. Accounting and shared file systems lag behind."""


class SlurmCluster:
    """A `Cluster` that submits job arrays to SLURM."""

    is_local = False

    def __init__(self, *, accounting_timeout_seconds: float = ACCOUNTING_TIMEOUT_SECONDS) -> None:
        self._accounting_timeout = accounting_timeout_seconds

    def check_stages(self, stages: Sequence[Stage]) -> list[str]:
        return _check_commands() or limits.check_stages(stages)

    def submit(self, folder: Path, stages: Sequence[Stage]) -> None:
        """Submit the missing jobs; see `Cluster.submit`.

        Raises:
            SchedulerError: SLURM rejected a job or did not respond. After a partial submission, the message lists the
                missing jobs.
        """
        errors = _check_commands()
        if errors:
            raise ConfigError(*errors)
        for stage in stages:
            make_folders(folder, stage.name)
            make_submitit_folder(folder, stage.resources)
        with FolderLock(jobs_folder(folder)):
            _reconcile(folder)
            code_hash = compute_source_sha256()
            earlier_names = {submission.name for submission in read_manifest(folder)}
            try:
                for stage in stages:
                    _submit_stage(folder, stage, stages, code_hash)
            except SchedulerError as error:
                new_submissions = [
                    s for s in read_manifest(folder) if s.name not in earlier_names and s.step == "submitted"
                ]
                if not new_submissions:
                    raise
                raise SchedulerError(
                    f"{error}; {_describe_unsubmitted(folder, stages, new_submissions)}", reason=error.reason
                ) from error

    def read_statuses(self, folder: Path, stages: Sequence[Stage]) -> list[SlotStatus]:
        """Read the status of every job. The jobs of a stage that can never start are reported as cancelled."""
        return [observation.status for observation in _cancel_blocked(_observe(folder, stages), stages)]

    def find_active(self, folder: Path, stage: Stage) -> set[int]:
        """Return the queued and running slots (none without SLURM). Raises SchedulerError if squeue fails."""
        observations = [] if _check_commands() else _observe(folder, [stage], require_squeue=True)
        return {
            observation.status.slot
            for observation in observations
            if observation.is_live and observation.status.state not in DONE_STATES  # live: queued or running
        }

    def cancel(self, folder: Path, stages: Sequence[Stage]) -> None:
        _reconcile(folder)
        submissions = read_manifest(folder)
        live_slots: dict[str, list[int]] = {}
        for observation in _observe(folder, stages):
            if observation.is_live is not False and observation.status.state not in TERMINAL_STATES:
                submission = find_latest_submission(submissions, observation.status.stage, observation.status.slot)
                assert submission is not None
                live_slots.setdefault(submission.name, []).append(observation.status.slot)
        for submission in submissions:
            slots = live_slots.get(submission.name, [])
            is_whole_array = set(slots) == set(submission.slots)
            jobs = [submission.job] if is_whole_array else [submission.format_job_id(slot) for slot in slots]
            scheduler.cancel([job for job in jobs if job is not None], submission.slurm_cluster)
            if slots:
                record_event(folder, "cancelled", submission, slots=list(slots))

    def detach(self, folder: Path) -> None:
        """Do nothing: SLURM jobs do not depend on this process."""

    def wait(self, folder: Path, stages: Sequence[Stage], *, log_prefix: str = "") -> None:
        """Poll the jobs with exponential backoff until all have ended.

        If a job has left the queue without a final state, stop waiting for it after the accounting timeout.
        """
        status_logger, poll_seconds = StatusLogger(log_prefix), FIRST_POLL_SECONDS
        left_queue_at: dict[tuple[str, int], float] = {}
        while True:
            now = time.monotonic()
            observations = _cancel_blocked(_observe(folder, stages), stages)
            status_logger.update([observation.status for observation in observations])
            unfinished = [
                observation for observation in observations if observation.status.state not in TERMINAL_STATES
            ]
            left_queue = [
                (observation.status.stage, observation.status.slot)
                for observation in unfinished
                if observation.is_live is False
            ]
            left_queue_at = {key: left_queue_at.get(key, now) for key in left_queue}
            if len(left_queue) == len(unfinished) and all(
                now - left_queue_at[key] >= self._accounting_timeout for key in left_queue
            ):
                return
            time.sleep(poll_seconds)
            poll_seconds = min(LAST_POLL_SECONDS, poll_seconds * 1.2)


def _check_commands() -> list[str]:
    missing = [name for name in ("sbatch", "srun", "squeue", "scontrol") if shutil.which(name) is None]
    return [f"{', '.join(missing)}: not found. Is this machine part of a SLURM cluster?"] if missing else []


def _cancel_blocked(observations: Sequence[Observation], stages: Sequence[Stage]) -> list[Observation]:
    """Report jobs as cancelled if they were never submitted because a failed dependency blocks their stage."""
    reasons = {
        stage.name: find_blocker(stage, [observation.status for observation in observations]) for stage in stages
    }

    def cancel_if_blocked(observation: Observation) -> Observation:
        reason = reasons[observation.status.stage]
        if observation.status.job is not None or not reason:
            return observation
        return dataclasses.replace(
            observation, status=dataclasses.replace(observation.status, state="cancelled", reason=reason)
        )

    return [cancel_if_blocked(observation) for observation in observations]


def _submit_stage(folder: Path, stage: Stage, stages: Sequence[Stage], code_hash: str) -> None:
    observations = _observe(folder, stages, require_squeue=True)
    slots_to_submit = _list_unsubmitted(observations, stage)
    if not slots_to_submit or find_blocker(stage, [_assume_pending(observation) for observation in observations]):
        return
    submissions = read_manifest(folder)
    cluster = _choose_cluster(stage, observations, submissions)
    max_array_size = stage.resources.max_array_size or scheduler.query_max_array_size(cluster)
    dependencies = build_dependency(stage, observations, submissions)
    predecessors = read_predecessors(folder, stage.name)
    earlier_wave: list[str] = []
    # An array task cannot have a dependency of its own, so each wave of jobs waits for whole arrays. The limit on
    # concurrent jobs also applies per array, so the waves of a throttled stage run one after another.
    is_throttled = len(slots_to_submit) > (stage.resources.parallel or len(slots_to_submit))
    for wave in split_into_waves(folder, slots_to_submit, predecessors, separate_last=not is_throttled):
        awaited = [predecessors[slot] for slot in wave if slot in predecessors]
        arrays = sorted({*earlier_wave, *_find_live_arrays(awaited, stage.name, cluster)})
        job_ids: list[str] = []
        for slots, parallel, predecessor in split_into_arrays(wave, max_array_size, stage.resources.parallel):
            after = [*arrays, *([] if predecessor is None else [job_ids[predecessor]])]
            conditions = [*dependencies, *([f"afterany:{':'.join(after)}"] if after else [])]
            job_ids.append(_submit(folder, stage, slots, parallel, ",".join(conditions) or None, code_hash, cluster))
        earlier_wave = job_ids if is_throttled else []


def _find_live_arrays(jobs: Sequence[JobRef], stage_name: str, cluster: str | None) -> Iterator[str]:
    """Yield the array ids of the jobs that are queued or running on this SLURM cluster."""
    for folder in {job.folder for job in jobs}:
        if (stage := find_last_stage(folder, stage_name)) is None:
            continue
        submissions = read_manifest(folder)
        for slot in SlurmCluster().find_active(folder, stage) & {job.slot for job in jobs if job.folder == folder}:
            submission = find_latest_submission(submissions, stage_name, slot)
            if submission is not None and submission.job is not None and submission.slurm_cluster == cluster:
                yield submission.job


def _list_unsubmitted(observations: Sequence[Observation], stage: Stage) -> list[int]:
    """List the slots of a stage that are neither queued nor done."""
    in_stage = [observation for observation in observations if observation.status.stage == stage.name]
    return [
        observation.status.slot
        for observation in in_stage
        if not observation.is_live and observation.status.state not in DONE_STATES
    ]


def _describe_unsubmitted(folder: Path, stages: Sequence[Stage], new_submissions: Sequence[Submission]) -> str:
    """Format the message that lists the jobs still missing after a partial submission."""
    observations, submitted = (
        _observe(folder, stages),
        {(submission.stage, slot) for submission in new_submissions for slot in submission.slots},
    )
    unsubmitted = {
        stage.name: [slot for slot in _list_unsubmitted(observations, stage) if (stage.name, slot) not in submitted]
        for stage in stages
    }
    listing = ", ".join(f"{name} {format_ranges(slots)}" for name, slots in unsubmitted.items() if slots)
    return (
        f"these jobs were not submitted: {listing}. The others continue (see `llama-c4 jobs {quote_path(folder)}`). "
        "Run the same command to submit the missing jobs."
    )


def _choose_cluster(stage: Stage, observations: Sequence[Observation], submissions: Sequence[Submission]) -> str | None:
    """Choose the SLURM cluster for a stage. A job can depend only on jobs of the same cluster."""
    for observation in observations:
        submission = find_latest_submission(submissions, observation.status.stage, observation.status.slot)
        if observation.is_live and observation.status.stage in stage.after and submission is not None:
            return submission.slurm_cluster
    return read_target_cluster(os.environ)


def split_into_arrays(
    slots: Sequence[int], size: int, parallel: int | None
) -> Iterator[tuple[Sequence[int], int | None, int | None]]:
    """Split slots into job arrays of at most `size` tasks, with at most `parallel` concurrent tasks in total.

    Yields:
        For each array: its slots, its concurrency limit, and the index of the array that it waits for (or None).
    """
    arrays = [slots[i : i + size] for i in range(0, len(slots), size)]
    if parallel is None:
        yield from ((array, None, None) for array in arrays)
        return
    # Divide the limit among the arrays. If there are more arrays than `parallel`, each extra one waits for another.
    num_chains = min(len(arrays), parallel)
    for index, array in enumerate(arrays):
        array_limit = parallel // num_chains + (index % num_chains < parallel % num_chains)
        yield array, array_limit, index - num_chains if index >= num_chains else None


def build_dependency(stage: Stage, observations: Sequence[Observation], submissions: Sequence[Submission]) -> list[str]:
    """Build sbatch's `--dependency` on the jobs of earlier stages that are still in the queue.

    Jobs that have ended are left out, because the caller has already checked them. If part of an array has ended or was
    resubmitted, its remaining tasks are listed individually.
    """
    dependency_type = "afterok" if stage.condition == "succeeded" else "afterany"
    live_slots: dict[str, list[int]] = {}
    for observation in observations:
        if observation.status.stage in stage.after and observation.is_live:
            submission = find_latest_submission(submissions, observation.status.stage, observation.status.slot)
            assert submission is not None
            live_slots.setdefault(submission.name, []).append(observation.status.slot)
    job_ids: list[str] = []
    for submission in submissions:
        slots = live_slots.get(submission.name, [])
        if set(slots) == set(submission.slots) and submission.job is not None:
            job_ids.append(submission.job)
        else:
            job_ids += [job for slot in slots if (job := submission.format_job_id(slot)) is not None]
    return [f"{dependency_type}:{':'.join(job_ids)}"] if job_ids else []


def _assume_pending(observation: Observation) -> SlotStatus:
    """Treat a queued job as pending: it may still succeed, whatever an earlier attempt recorded."""
    if observation.is_live and observation.status.state not in SUCCESSFUL_STATES:
        return dataclasses.replace(observation.status, state="pending")
    return observation.status


def _submit(
    folder: Path,
    stage: Stage,
    slots: Sequence[int],
    parallel: int | None,
    dependency: str | None,
    code_hash: str,
    cluster: str | None,
) -> str:
    """Submit one job array, record it in the manifest and return its job id."""
    from llama_c4.launch.slurm.submitit_adapter import submit_held

    submission = create_submission(folder, stage, slots, cluster="slurm", source_hash=code_hash, slurm_cluster=cluster)
    record_submitting(folder, submission)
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
        _reconcile_submission(folder, submission, _query_queue([submission]), reason=str(error))
        raise
    scheduler.release(job, cluster)
    record_event(folder, "submitted", submission, job=job)
    return job


def _reconcile(folder: Path) -> None:
    """Resolve the submissions whose second manifest line is missing."""
    submissions = read_manifest(folder)
    unconfirmed = [submission for submission in submissions if submission.step == "submitting"]
    abandoned = [submission for submission in submissions if submission.step == "abandoned"]
    rows = _query_queue([*unconfirmed, *abandoned])
    for submission in abandoned:  # an orphaned sbatch may have succeeded after the submission was abandoned
        held = {_parse_array_id(row) for row in rows if row.is_held and row.name == submission.name}
        scheduler.cancel(sorted(held), submission.slurm_cluster)
    for submission in unconfirmed:
        _reconcile_submission(
            folder, submission, [row for row in rows if row.name == submission.name], reason="no such job in the queue"
        )


def _reconcile_submission(folder: Path, submission: Submission, rows: Sequence[QueueEntry], *, reason: str) -> None:
    """Record an unconfirmed submission as submitted if its array was released; otherwise cancel and abandon it."""
    if rows and not all(row.is_held for row in rows if row.is_live):
        record_event(folder, "submitted", submission, job=_parse_array_id(rows[0]))
        return
    job_id = _find_recorded_job_id(folder, submission)
    if job_id is not None:
        record_event(folder, "submitted", submission, job=job_id)
        return
    scheduler.cancel(sorted({_parse_array_id(row) for row in rows if row.is_live}), submission.slurm_cluster)
    record_event(folder, "abandoned", submission, reason="was never released" if rows else reason)


def _query_queue(submissions: Iterable[Submission]) -> list[QueueEntry]:
    """Query squeue for the submissions' jobs, on the cluster of each submission."""
    groups = _group_by_cluster(submissions).items()
    return [row for cluster, group in groups for row in scheduler.query_queue([s.name for s in group], cluster)]


def _query_accounting(submissions: Iterable[Submission]) -> dict[str, str]:
    """Return job id → latest state in the accounting database of its cluster."""
    states: dict[str, str] = {}
    for cluster, group in _group_by_cluster(submissions).items():
        states |= scheduler.query_accounting([s.job for s in group if s.job is not None], cluster)
    return states


def _group_by_cluster(submissions: Iterable[Submission]) -> dict[str | None, list[Submission]]:
    groups: dict[str | None, list[Submission]] = {}
    for submission in submissions:
        groups.setdefault(submission.slurm_cluster, []).append(submission)
    return groups


def _parse_array_id(row: QueueEntry) -> str:
    return row.job.split("_")[0]


def _find_recorded_job_id(folder: Path, submission: Submission) -> str | None:
    """Return the array's job id from the status file of any of its jobs, or None if none has started."""
    for slot in submission.slots:
        record = read_record(SlotPaths(folder, submission.stage, slot))
        if record is not None and record.submission == submission.name and record.job is not None:
            return record.job.split("_")[0]
    return None


def _observe(folder: Path, stages: Sequence[Stage], *, require_squeue: bool = False) -> list[Observation]:
    """Determine the status of every job from its status file and squeue, and from sacct if they are inconclusive."""
    submissions = read_manifest(folder)
    slots = [(stage.name, slot) for stage in stages for slot in range(stage.num_slots)]
    submission_by_slot = {key: find_latest_submission(submissions, *key) for key in slots}
    by_name = {submission.name: submission for submission in submission_by_slot.values() if submission is not None}
    queue: Mapping[str, QueueEntry] | None
    try:
        queue = {row.job: row for row in _query_queue(by_name.values())}
    except SchedulerError:
        if require_squeue:
            raise
        queue = None
    records = {key: read_record(SlotPaths(folder, *key)) for key in slots}

    def observe_all(accounting: Mapping[str, str]) -> list[Observation]:
        observations = [
            resolve_status(
                *key, submission=submission_by_slot[key], record=records[key], queue=queue, sacct_states=accounting
            )
            for key in slots
        ]
        return [
            _add_log_hint(folder, observation, submission_by_slot[observation.status.stage, observation.status.slot])
            for observation in observations
        ]

    observations = observe_all({})
    unresolved = {
        s.name: s
        for key, observation in zip(slots, observations, strict=True)
        if _needs_accounting(observation) and (s := submission_by_slot[key]) is not None
    }
    return observe_all(_query_accounting(unresolved.values())) if unresolved else observations


def _add_log_hint(folder: Path, observation: Observation, submission: Submission | None) -> Observation:
    """Point to SLURM's output file if a job failed before llama_c4 started, for example because of a missing module."""
    if submission is None:
        return observation
    status, stream = observation.status, "out" if submission.resources.stderr_to_stdout else "err"
    slurm_log = locate_submitit_folder(folder, submission.resources) / f"{status.job}_0_log.{stream}"
    if status.state != "failed" or SlotPaths(folder, status.stage, status.slot).log.exists() or not slurm_log.exists():
        return observation
    return dataclasses.replace(
        observation, status=dataclasses.replace(status, reason=f"{status.reason}; see {slurm_log}")
    )


def _needs_accounting(observation: Observation) -> bool:
    """Check whether only sacct can determine the job's final state."""
    return observation.status.state in ("unknown", "stopped") and not observation.is_live
