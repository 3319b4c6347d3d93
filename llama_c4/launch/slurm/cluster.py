"""The `slurm` launcher: submit all stages at once with job dependencies, so that no driver process has to keep running.

A stage is submitted as job arrays, and a slot is the index of a job in its stage. Each submission writes a line to the
manifest (the submission log), submits a job array on hold, releases it, and writes a second line. If the submitting
process dies before the release, the held array never runs: the next command finds it by name, cancels it and submits it
again. If the process dies after the release, the next command finds the array and records it as submitted. Every job is
therefore queued exactly once.

Jobs that exceed the site's submit limit, and the jobs of all later stages, are recorded in the manifest as deferred. A
waiting command submits deferred jobs, and no others, as the queue drains. Submitting and cancelling share one lock.
"""

from __future__ import annotations

import dataclasses
import math
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import chain
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_ranges, quote_path
from llama_c4.launch.job_arrays import (
    DONE_STATES,
    SUCCESSFUL_STATES,
    TERMINAL_STATES,
    JobArray,
    JobStatus,
    find_blocker,
)
from llama_c4.launch.job_order import JobRef, find_last_array, read_predecessors, split_into_waves
from llama_c4.launch.manifest import (
    Submission,
    begin_submission,
    find_latest_submission,
    read_manifest,
    record_event,
)
from llama_c4.launch.monitor import StatusLogger
from llama_c4.launch.paths import (
    JobPaths,
    jobs_folder,
    locate_submitit_folder,
    make_folders,
    make_submitit_folder,
    read_record,
)
from llama_c4.launch.slurm import limits, scheduler
from llama_c4.launch.slurm.job_states import Observation, resolve_status
from llama_c4.launch.slurm.sbatch import read_target_cluster
from llama_c4.launch.slurm.scheduler import QueueEntry, SchedulerError
from llama_c4.log import get_logger
from llama_c4.runtime.code_version import compute_source_sha256
from llama_c4.runtime.folder_lock import FolderBusyError, FolderLock, is_locked

logger = get_logger(__name__)

FIRST_POLL_SECONDS = 0.5  # the polling interval grows from this value to LAST_POLL_SECONDS
LAST_POLL_SECONDS = 15.0
ACCOUNTING_TIMEOUT_SECONDS = 60.0
"""Time to wait for the final state of a job that has left the queue. Accounting and shared file systems lag behind."""
LOCK_TIMEOUT_SECONDS = 120.0
TOP_UP_LOCK = "top-up.lock"
"""A command holds this lock while it waits to submit deferred jobs, so that other commands can rely on them."""
MAX_TOP_UP_ERRORS = 10  # in a row
WARNING_INTERVAL_SECONDS = 600.0


class SlurmCluster:
    """A `Cluster` that submits job arrays to SLURM."""

    is_local = False

    def __init__(self, *, accounting_timeout_seconds: float = ACCOUNTING_TIMEOUT_SECONDS) -> None:
        self._accounting_timeout = accounting_timeout_seconds

    def check_arrays(self, arrays: Sequence[JobArray]) -> list[str]:
        return _check_commands() or limits.check_arrays(arrays)

    def submit(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        """Submit the missing jobs; see `Cluster.submit`.

        Raises:
            SchedulerError: SLURM rejected a job or did not respond. After a partial submission, the message lists the
                missing jobs.
        """
        errors = _check_commands()
        if errors:
            raise ConfigError(*errors)
        for array in arrays:
            make_folders(folder, array.name)
            make_submitit_folder(folder, array.resources)
        with _lock_and_reconcile(folder):
            source_hash, is_deferring = compute_source_sha256(), False
            earlier_names = {submission.name for submission in read_manifest(folder)}
            try:
                for array in arrays:
                    observations = _observe(folder, arrays, require_squeue=True)
                    indices = [] if _is_blocked(array, observations) else _list_unsubmitted(observations, array)
                    if indices and not is_deferring:
                        indices = _submit_array(folder, array, indices, observations, source_hash)
                    if indices:
                        deferral = begin_submission(folder, array, indices, launcher="slurm", source_hash=source_hash)
                        record_event(folder, "deferred", deferral)
                        is_deferring = True
            except SchedulerError as error:
                new_submissions = [
                    s for s in read_manifest(folder) if s.name not in earlier_names and s.step == "submitted"
                ]
                if not new_submissions:
                    raise
                raise SchedulerError(
                    f"{error}; {_describe_unsubmitted(folder, arrays, new_submissions)}", reason=error.reason
                ) from error

    def read_statuses(self, folder: Path, arrays: Sequence[JobArray]) -> list[JobStatus]:
        """Read the status of every job. The jobs of a stage that can never start are reported as cancelled."""
        statuses = [observation.status for observation in _cancel_blocked(_observe(folder, arrays), arrays)]
        has_top_up = is_locked(jobs_folder(folder) / TOP_UP_LOCK)
        reason = (
            f"over the submit limit; {'a waiting command will' if has_top_up else 'repeat the command to'} submit it"
        )
        return [dataclasses.replace(s, reason=reason) if s.state == "deferred" else s for s in statuses]

    def find_active(self, folder: Path, array: JobArray) -> set[int]:
        """Return the slots that are queued, running, or deferred by a command that still waits (none without SLURM).

        Raises:
            SchedulerError: squeue did not respond.
        """
        observations = [] if _check_commands() else _observe(folder, [array], require_squeue=True)
        deferred = _list_deferred(observations, array) if is_locked(jobs_folder(folder) / TOP_UP_LOCK) else []
        return {*deferred, *(o.status.index for o in observations if o.is_live and o.status.state not in DONE_STATES)}

    def cancel(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        with _lock_and_reconcile(folder):
            unfinished = [
                o.status
                for o in _observe(folder, arrays)
                if o.status.state == "deferred" or (o.is_live is not False and o.status.state not in TERMINAL_STATES)
            ]
            # Go backwards, because cancelling a job starts the jobs that wait for it to end.
            for submission, indices, jobs in reversed(_group_by_submission(unfinished, read_manifest(folder))):
                scheduler.cancel(jobs, submission.slurm_cluster)
                record_event(folder, "cancelled", submission, indices=indices)

    def detach(self, folder: Path) -> None:
        """Do nothing: SLURM jobs do not depend on this process."""

    def wait(self, folder: Path, arrays: Sequence[JobArray], *, log_prefix: str = "") -> None:
        """Poll the jobs with exponential backoff until all have ended, and submit the deferred jobs as they fit.

        If a job has left the queue without a final state, stop waiting for it after the accounting timeout.

        Raises:
            SchedulerError: Submitting deferred jobs failed `MAX_TOP_UP_ERRORS` times in a row.
        """
        status_logger, poll_seconds = StatusLogger(log_prefix), FIRST_POLL_SECONDS
        left_queue_at: dict[tuple[str, int], float] = {}
        with closing(_TopUp(folder, arrays)) as top_up:
            while True:
                now = time.monotonic()
                observations = _cancel_blocked(_observe(folder, arrays), arrays)
                status_logger.update([observation.status for observation in observations])
                unfinished = [o for o in observations if o.status.state not in TERMINAL_STATES]
                left_queue = [(o.status.array_name, o.status.index) for o in unfinished if o.is_live is False]
                left_queue_at = {key: left_queue_at.get(key, now) for key in left_queue}
                is_overdue = all(now - left_queue_at[key] >= self._accounting_timeout for key in left_queue)
                if not top_up.advance(unfinished) and len(left_queue) == len(unfinished) and is_overdue:
                    return
                time.sleep(poll_seconds)
                poll_seconds = min(LAST_POLL_SECONDS, poll_seconds * 1.2)


class _TopUp:
    """Submits the deferred jobs of a folder while a command waits."""

    def __init__(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        self._folder, self._arrays = folder, arrays
        self._lock: FolderLock | None = None
        self._num_errors, self._warned_at = 0, -math.inf

    def close(self) -> None:
        if self._lock is not None:
            self._lock.release()

    def advance(self, unfinished: Sequence[Observation]) -> bool:
        """Submit the deferred jobs that fit now. Return False if none is left, or if none can ever be submitted."""
        if not self._num_errors and all(o.status.state != "deferred" for o in unfinished):
            return False
        if any(o.is_live is None for o in unfinished):  # squeue did not respond
            return True
        with suppress(FolderBusyError):  # another command waits too
            self._lock = self._lock or FolderLock(jobs_folder(self._folder), TOP_UP_LOCK)
        try:
            with _lock_and_reconcile(self._folder):
                can_progress = self._submit_in_order()
        except (SchedulerError, FolderBusyError) as error:
            self._num_errors += 1
            if self._num_errors >= MAX_TOP_UP_ERRORS:
                raise
            logger.warning(f"will retry submitting the deferred jobs: {error}")
            return True
        self._num_errors = 0
        return can_progress

    def _submit_in_order(self) -> bool:
        observations = _observe(self._folder, self._arrays, require_squeue=True)
        for array in self._arrays:
            if not (indices := _list_deferred(observations, array)) or _is_blocked(array, observations):
                continue
            ended = [o.status.state for o in observations if o.status.array_name in array.after and not o.is_live]
            if array.condition == "succeeded" and not set(ended) <= set(SUCCESSFUL_STATES):
                return False  # a dependency has left the queue, but its outcome is unknown
            deferral = find_latest_submission(read_manifest(self._folder), array.name, indices[0])
            assert deferral is not None
            remaining = _submit_array(self._folder, deferral.array, indices, observations, deferral.source_hash)
            if remaining == indices and not any(o.is_live for o in observations):
                self._warn_about_full_queue(deferral.array)
            if remaining:
                break
            observations = _observe(self._folder, self._arrays, require_squeue=True)
        return True

    def _warn_about_full_queue(self, array: JobArray) -> None:
        if time.monotonic() - self._warned_at < WARNING_INTERVAL_SECONDS:
            return
        if code := limits.find_submit_limit(array.resources, read_target_cluster(os.environ)):
            self._warned_at = time.monotonic()
            logger.warning(
                f"sbatch accepts no job ({code}); waiting for your or your group's other jobs to end. If `squeue` "
                "lists none, the limit is 0: press Ctrl-C and choose another account, qos or partition."
            )


@contextmanager
def _lock_and_reconcile(folder: Path) -> Iterator[None]:
    """Wait until no other command submits or cancels the folder's jobs, and resolve interrupted submissions."""
    with FolderLock(jobs_folder(folder), wait_seconds=LOCK_TIMEOUT_SECONDS):
        _reconcile(folder)
        yield


def _check_commands() -> list[str]:
    missing = [name for name in ("sbatch", "srun", "squeue", "scontrol") if shutil.which(name) is None]
    return [f"{', '.join(missing)}: not found. Is this machine part of a SLURM cluster?"] if missing else []


def _cancel_blocked(observations: Sequence[Observation], arrays: Sequence[JobArray]) -> list[Observation]:
    """Report jobs as cancelled if they were never submitted because a failed dependency blocks their stage."""
    reasons = {
        array.name: find_blocker(array, [observation.status for observation in observations]) for array in arrays
    }

    def cancel_if_blocked(observation: Observation) -> Observation:
        reason = reasons[observation.status.array_name]
        if observation.status.job is not None or not reason:
            return observation
        return dataclasses.replace(
            observation, status=dataclasses.replace(observation.status, state="cancelled", reason=reason)
        )

    return [cancel_if_blocked(observation) for observation in observations]


def _is_blocked(array: JobArray, observations: Sequence[Observation]) -> bool:
    """Check whether a failed dependency blocks a stage. A queued job may still succeed, whatever it has recorded."""
    return bool(find_blocker(array, [observation.status for observation in observations if not observation.is_live]))


def _submit_array(
    folder: Path, array: JobArray, indices: Sequence[int], observations: Sequence[Observation], source_hash: str
) -> list[int]:
    """Submit as many of these jobs of a stage as the submit limit admits, and return the others."""
    submissions = read_manifest(folder)
    cluster = _choose_cluster(array, observations, submissions)
    max_array_size = array.resources.max_array_size or scheduler.query_max_array_size(cluster)
    dependencies = build_dependency(array, observations, submissions)
    predecessors = read_predecessors(folder, array.name)
    active = _find_active_jobs([predecessors[index] for index in indices if index in predecessors], array.name)
    # A job cannot depend on a job that another sweep has deferred, so it is deferred too.
    unqueued = {job for job, earlier in active.items() if earlier.job is None and job.folder != folder.resolve()}
    ready = []
    for index in chain.from_iterable(split_into_waves(folder, indices, predecessors)):
        if predecessors.get(index) in unqueued:
            unqueued.add(JobRef(folder.resolve(), index))
        else:
            ready.append(index)
    # SLURM throttles each array separately, so a top-up must keep all queued jobs together within `parallel`.
    num_live = sum(bool(o.is_live) for o in observations if o.status.array_name == array.name)
    if array.resources.parallel and num_live and _list_deferred(observations, array):
        ready = ready[: max(0, array.resources.parallel - num_live)]
    size = min(len(ready), max_array_size)
    if size and (num_admitted := limits.count_admitted(array.resources, cluster, size)) < size:
        ready = ready[:num_admitted]
    remaining, earlier_wave = set(indices), list[str]()
    # An array task cannot have a dependency of its own, so each wave of jobs waits for whole arrays. The limit on
    # concurrent jobs also applies per array, so the waves of a throttled stage run one after another.
    is_throttled = len(ready) > (array.resources.parallel or len(ready))
    for wave in split_into_waves(folder, ready, predecessors, separate_last=not is_throttled):
        awaited = _find_active_jobs(
            [predecessors[index] for index in wave if index in predecessors], array.name
        ).values()
        chunks = sorted({*earlier_wave, *(s.job for s in awaited if s.job and s.slurm_cluster == cluster)})
        job_ids: list[str] = []
        for chunk, parallel, predecessor in split_into_chunks(wave, max_array_size, array.resources.parallel):
            after = [*chunks, *([] if predecessor is None else [job_ids[predecessor]])]
            conditions = [*dependencies, *([f"afterany:{':'.join(after)}"] if after else [])]
            job, count = _submit_chunk(
                folder, array, chunk, parallel, ",".join(conditions) or None, source_hash, cluster
            )
            remaining -= set(chunk[:count])
            if count < len(chunk):
                return sorted(remaining)
            job_ids.append(job)
        earlier_wave = job_ids if is_throttled else []
    return sorted(remaining)


def _find_active_jobs(jobs: Sequence[JobRef], array_name: str) -> dict[JobRef, Submission]:
    """Map those jobs that `SlurmCluster.find_active` lists to their latest submissions."""
    active = {}
    for folder in {job.folder for job in jobs}:
        if (array := find_last_array(folder, array_name)) is None:
            continue
        indices = SlurmCluster().find_active(folder, array) & {job.index for job in jobs if job.folder == folder}
        submissions = read_manifest(folder)
        for index in indices:
            if (submission := find_latest_submission(submissions, array_name, index)) is not None:
                active[JobRef(folder, index)] = submission
    return active


def _list_deferred(observations: Sequence[Observation], array: JobArray) -> list[int]:
    return [o.status.index for o in observations if (o.status.array_name, o.status.state) == (array.name, "deferred")]


def _list_unsubmitted(observations: Sequence[Observation], array: JobArray) -> list[int]:
    """List the slots of a stage that are neither queued nor done."""
    in_array = [observation for observation in observations if observation.status.array_name == array.name]
    return [
        observation.status.index
        for observation in in_array
        if not observation.is_live and observation.status.state not in DONE_STATES
    ]


def _describe_unsubmitted(folder: Path, arrays: Sequence[JobArray], new_submissions: Sequence[Submission]) -> str:
    """Format the message that lists the jobs still missing after a partial submission."""
    observations, submitted = (
        _observe(folder, arrays),
        {(submission.array.name, index) for submission in new_submissions for index in submission.indices},
    )
    unsubmitted = {
        array.name: [index for index in _list_unsubmitted(observations, array) if (array.name, index) not in submitted]
        for array in arrays
    }
    listing = ", ".join(f"{name} {format_ranges(indices)}" for name, indices in unsubmitted.items() if indices)
    return (
        f"these jobs were not submitted: {listing}. The others continue (see `llama-c4 jobs {quote_path(folder)}`). "
        "Run the same command to submit the missing jobs."
    )


def _choose_cluster(
    array: JobArray, observations: Sequence[Observation], submissions: Sequence[Submission]
) -> str | None:
    """Choose the SLURM cluster for a stage. A job can depend only on jobs of the same cluster."""
    for observation in observations:
        submission = find_latest_submission(submissions, observation.status.array_name, observation.status.index)
        if observation.is_live and observation.status.array_name in array.after and submission is not None:
            return submission.slurm_cluster
    return read_target_cluster(os.environ)


def split_into_chunks(
    indices: Sequence[int], size: int, parallel: int | None
) -> Iterator[tuple[Sequence[int], int | None, int | None]]:
    """Split slots into job arrays of at most `size` tasks, with at most `parallel` concurrent tasks in total.

    Yields:
        For each array: its slots, its concurrency limit, and the index of the array that it waits for (or None).
    """
    chunks = [indices[i : i + size] for i in range(0, len(indices), size)]
    if parallel is None:
        yield from ((chunk, None, None) for chunk in chunks)
        return
    # Divide the limit among the arrays. If there are more arrays than `parallel`, each extra one waits for another.
    num_chains = min(len(chunks), parallel)
    for position, chunk in enumerate(chunks):
        limit = parallel // num_chains + (position % num_chains < parallel % num_chains)
        yield chunk, limit, position - num_chains if position >= num_chains else None


def build_dependency(
    array: JobArray, observations: Sequence[Observation], submissions: Sequence[Submission]
) -> list[str]:
    """Build sbatch's `--dependency` on the jobs of earlier stages that are still in the queue.

    Jobs that have ended are left out, because the caller has already checked them.
    """
    dependency_type = "afterok" if array.condition == "succeeded" else "afterany"
    live = [o.status for o in observations if o.status.array_name in array.after and o.is_live]
    job_ids = [job for _, _, jobs in _group_by_submission(live, submissions) for job in jobs]
    return [f"{dependency_type}:{':'.join(job_ids)}"] if job_ids else []


def _group_by_submission(
    statuses: Iterable[JobStatus], submissions: Sequence[Submission]
) -> list[tuple[Submission, list[int], list[str]]]:
    """Group jobs by their latest submission, and list each group's slots and job ids. A whole array has one id."""
    latest = [
        (find_latest_submission(submissions, status.array_name, status.index), status.index) for status in statuses
    ]
    groups = []
    for submission in submissions:
        if indices := [index for candidate, index in latest if candidate is submission]:
            jobs = (
                [submission.job] if set(indices) == set(submission.indices) else map(submission.format_job_id, indices)
            )
            groups.append((submission, indices, [job for job in jobs if job is not None]))
    return groups


def _submit_chunk(
    folder: Path,
    array: JobArray,
    indices: Sequence[int],
    parallel: int | None,
    dependency: str | None,
    source_hash: str,
    cluster: str | None,
) -> tuple[str, int]:
    """Submit one job array and record it in the manifest. While it exceeds a submit limit, drop its second half.

    Returns:
        The array's job id and its number of tasks, or ("", 0) if not even one task fits.
    """
    from llama_c4.launch.slurm.submitit_adapter import submit_held

    if not indices:
        return "", 0
    submission = begin_submission(
        folder, array, indices, launcher="slurm", source_hash=source_hash, slurm_cluster=cluster
    )
    try:
        job = submit_held(folder, submission, parallel=parallel, dependency=dependency)
    except SchedulerError as error:
        _reconcile_submission(folder, submission, _query_queue([submission]), reason=str(error))
        if not limits.parse_submit_limit(error.reason):
            raise
        return _submit_chunk(folder, array, indices[: len(indices) // 2], parallel, dependency, source_hash, cluster)
    scheduler.release(job, cluster)
    record_event(folder, "submitted", submission, job=job)
    return job, len(indices)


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
    for index in submission.indices:
        record = read_record(JobPaths(folder, submission.array.name, index))
        if record is not None and record.submission == submission.name and record.job is not None:
            return record.job.split("_")[0]
    return None


def _observe(folder: Path, arrays: Sequence[JobArray], *, require_squeue: bool = False) -> list[Observation]:
    """Determine the status of every job from its status file and squeue, and from sacct if they are inconclusive."""
    submissions = read_manifest(folder)
    indices = [(array.name, index) for array in arrays for index in range(array.num_jobs)]
    submission_by_index = {key: find_latest_submission(submissions, *key) for key in indices}
    by_name = {submission.name: submission for submission in submission_by_index.values() if submission is not None}
    queue: Mapping[str, QueueEntry] | None
    try:
        queue = {row.job: row for row in _query_queue(by_name.values())}
    except SchedulerError:
        if require_squeue:
            raise
        queue = None
    records = {key: read_record(JobPaths(folder, *key)) for key in indices}

    def observe_all(accounting: Mapping[str, str]) -> list[Observation]:
        observations = [
            resolve_status(
                *key, submission=submission_by_index[key], record=records[key], queue=queue, sacct_states=accounting
            )
            for key in indices
        ]
        return [
            _add_log_hint(
                folder, observation, submission_by_index[observation.status.array_name, observation.status.index]
            )
            for observation in observations
        ]

    observations = observe_all({})
    unresolved = {
        s.name: s
        for key, observation in zip(indices, observations, strict=True)
        if _needs_accounting(observation) and (s := submission_by_index[key]) is not None
    }
    return observe_all(_query_accounting(unresolved.values())) if unresolved else observations


def _add_log_hint(folder: Path, observation: Observation, submission: Submission | None) -> Observation:
    """Point to SLURM's output file if a job failed before llama_c4 started, for example because of a missing module."""
    if submission is None:
        return observation
    status, stream = observation.status, "out" if submission.resources.stderr_to_stdout else "err"
    slurm_log = locate_submitit_folder(folder, submission.resources) / f"{status.job}_0_log.{stream}"
    if (
        status.state != "failed"
        or JobPaths(folder, status.array_name, status.index).log.exists()
        or not slurm_log.exists()
    ):
        return observation
    return dataclasses.replace(
        observation, status=dataclasses.replace(status, reason=f"{status.reason}; see {slurm_log}")
    )


def _needs_accounting(observation: Observation) -> bool:
    """Check whether only sacct can determine the job's final state."""
    return observation.status.state in ("unknown", "stopped") and not observation.is_live
