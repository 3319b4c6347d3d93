"""The `slurm` launcher: submit all arrays at once with job dependencies, so that no driver has to keep running.

Jobs that exceed the site's submit limit, and the jobs of all later arrays, are recorded in the manifest as deferred. A
waiting command submits deferred jobs, and no others, as the queue drains. Submitting and cancelling share one lock.
"""

import dataclasses
import math
import os
import time
from collections.abc import Collection, Sequence
from contextlib import closing
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_ranges, quote_path
from llama_c4.launch.file_queue import record_as_withdrawn
from llama_c4.launch.job_arrays import (
    DONE_STATES,
    SKIPPED,
    SUCCESSFUL_STATES,
    TERMINAL_STATES,
    JobArray,
    JobStatus,
    StatusObserver,
    find_blocker,
)
from llama_c4.launch.manifest import (
    Submission,
    begin_submission,
    find_latest_submission,
    list_submitted_arrays,
    read_manifest,
    record_event,
)
from llama_c4.launch.monitor import StatusLogger, describe_stuck_jobs
from llama_c4.launch.paths import JobPaths, jobs_folder, make_folders, make_submitit_folder
from llama_c4.launch.slurm.job_states import TOP_UP_LOCK, Observation, find_active, list_deferred, observe
from llama_c4.launch.slurm.scheduler import SchedulerError
from llama_c4.log import get_logger
from llama_c4.runtime.code_version import compute_source_sha256
from llama_c4.runtime.folder_lock import FolderBusyError, FolderLock, is_locked, try_lock
from llama_c4.runtime.outcome import JobOutcome
lazy from llama_c4.launch.slurm import limits, scheduler
lazy from llama_c4.launch.slurm.request import complete_request
lazy from llama_c4.launch.slurm.sbatch import read_target_cluster
lazy from llama_c4.launch.slurm.submission import group_by_submission, lock_and_reconcile, submit_array

logger = get_logger(__name__)

FIRST_POLL_SECONDS = 0.5  # the polling interval grows from this value to LAST_POLL_SECONDS
LAST_POLL_SECONDS = 15.0
ACCOUNTING_TIMEOUT_SECONDS = 60.0
"""Time to wait for the final state of a job that has left the queue. Accounting and shared file systems lag behind."""
MAX_TOP_UP_ERRORS = 10  # in a row
WARNING_INTERVAL_SECONDS = 600.0


class SlurmCluster:
    """A `Cluster` that submits job arrays to SLURM."""

    is_local = False
    starts_processes = True

    def check_arrays(self, arrays: Sequence[JobArray]) -> list[str]:
        return scheduler.check_commands() or limits.check_arrays(arrays)

    def submit(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        """Submit the missing jobs; see `Cluster.submit`.

        Raises:
            SchedulerError: SLURM rejected a job or did not respond. After a partial submission, the message lists the
                missing jobs.
        """
        if errors := scheduler.check_commands():
            raise ConfigError(*errors)
        for array in arrays:
            make_folders(folder, array.name)
            make_submitit_folder(folder, array.resources)
        with lock_and_reconcile(folder):
            source_hash = compute_source_sha256()
            is_deferring = False  # once an array has deferred jobs, all later arrays are deferred too
            earlier_names = {submission.name for submission in read_manifest(folder)}
            try:
                for array in arrays:
                    observations = observe(folder, arrays, require_squeue=True)
                    indices = [] if _is_blocked(array, observations) else _list_unsubmitted(observations, array)
                    if indices and not is_deferring:
                        indices = submit_array(folder, array, indices, observations, source_hash)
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
        """Read the status of every job. The jobs of an array that can never start are reported as cancelled."""
        observations = _cancel_blocked(observe(folder, arrays), arrays)
        statuses = [observation.status for observation in observations]
        if is_locked(jobs_folder(folder) / TOP_UP_LOCK):
            reason = "over the submit limit; a waiting command will submit it"
        else:
            reason = "over the submit limit; repeat the command to submit it"
        return [dataclasses.replace(s, reason=reason) if s.state == "deferred" else s for s in statuses]

    def find_active(self, folder: Path, array: JobArray) -> set[int]:
        return find_active(folder, array)

    def cancel(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        with lock_and_reconcile(folder):
            unfinished = []
            for observation in observe(folder, arrays):
                status = observation.status
                may_be_live = observation.is_live is not False  # None if squeue did not respond
                if status.state == "deferred" or (may_be_live and status.state not in TERMINAL_STATES):
                    unfinished.append(status)
            _cancel_jobs(folder, unfinished)

    def withdraw(self, folder: Path, jobs: Collection[JobPaths], outcome: JobOutcome = SKIPPED) -> None:
        """See `Cluster.withdraw`. Raises SchedulerError if SLURM does not respond."""
        keys = {(job.array_name, job.index) for job in jobs}
        array_names = {job.array_name for job in jobs}
        with lock_and_reconcile(folder):
            arrays = [array for array in list_submitted_arrays(read_manifest(folder)) if array.name in array_names]
            idle = []
            queued = []
            for observation in observe(folder, arrays, require_squeue=True):
                status = observation.status
                if (status.array_name, status.index) not in keys or status.state == "running":
                    continue
                idle.append(status)
                if status.state == "deferred" or (observation.is_live and status.state not in TERMINAL_STATES):
                    queued.append(status)
            _cancel_jobs(folder, queued)
            record_as_withdrawn(folder, idle, outcome)

    def detach(self, folder: Path) -> None:
        """Do nothing: SLURM jobs do not depend on this process."""

    def wait(self, folder: Path, arrays: Sequence[JobArray], *, observer: StatusObserver | None = None) -> None:
        """Poll the jobs with exponential backoff until all have ended, and submit the deferred jobs as they fit.

        If a job has left the queue without a final state, stop waiting for it after the accounting timeout.

        Raises:
            SchedulerError: Submitting deferred jobs failed `MAX_TOP_UP_ERRORS` times in a row.
        """
        observer = observer or StatusLogger("slurm: ").update
        poll_seconds = FIRST_POLL_SECONDS
        left_queue_at: dict[tuple[str, int], float] = {}
        warnings: set[str] = set()
        with closing(_TopUp(folder, arrays)) as top_up:
            while True:
                now = time.monotonic()
                observations = _cancel_blocked(observe(folder, arrays), arrays)
                statuses = [observation.status for observation in observations]
                observer(statuses)
                for warning in set(describe_stuck_jobs(folder, statuses)) - warnings:
                    logger.warning(warning)
                    warnings.add(warning)

                unfinished = [o for o in observations if o.status.state not in TERMINAL_STATES]
                # `is_live` is None if squeue did not respond, which does not count as having left the queue.
                left_queue = [(o.status.array_name, o.status.index) for o in unfinished if o.is_live is False]
                all_left_queue = len(left_queue) == len(unfinished)
                left_queue_at = {key: left_queue_at.get(key, now) for key in left_queue}
                is_overdue = all(now - left_queue_at[key] >= ACCOUNTING_TIMEOUT_SECONDS for key in left_queue)
                has_deferred_jobs = top_up.advance(unfinished)
                if not has_deferred_jobs and all_left_queue and is_overdue:
                    return
                time.sleep(poll_seconds)
                poll_seconds = min(LAST_POLL_SECONDS, poll_seconds * 1.2)


class _TopUp:
    """Submits the deferred jobs of a folder while a command waits."""

    def __init__(self, folder: Path, arrays: Sequence[JobArray]) -> None:
        self._folder = folder
        self._arrays = arrays
        self._lock: FolderLock | None = None
        self._num_errors = 0
        self._warned_at = -math.inf

    def close(self) -> None:
        if self._lock is not None:
            self._lock.release()

    def advance(self, unfinished: Sequence[Observation]) -> bool:
        """Submit the deferred jobs that fit now. Return False if none is left, or if none can ever be submitted."""
        if not self._num_errors and all(o.status.state != "deferred" for o in unfinished):
            return False
        if any(o.is_live is None for o in unfinished):  # squeue did not respond
            return True
        self._lock = self._lock or try_lock(jobs_folder(self._folder), TOP_UP_LOCK)  # None if another command waits too
        try:
            with lock_and_reconcile(self._folder):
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
        """Submit deferred jobs until an array does not fit. Return False if a dependency's outcome is unknown."""
        observations = observe(self._folder, self._arrays, require_squeue=True)
        for array in self._arrays:
            indices = list_deferred(observations, array)
            if not indices or _is_blocked(array, observations):
                continue
            ended = [o.status.state for o in observations if o.status.array_name in array.after and not o.is_live]
            if array.condition == "succeeded" and not set(ended) <= set(SUCCESSFUL_STATES):
                return False  # a dependency has left the queue, but its outcome is unknown
            deferral = find_latest_submission(read_manifest(self._folder), array.name, indices[0])
            assert deferral is not None
            remaining = submit_array(self._folder, deferral.array, indices, observations, deferral.source_hash)
            if remaining == indices and not any(o.is_live for o in observations):
                self._warn_about_full_queue(deferral.array)
            if remaining:
                break
            observations = observe(self._folder, self._arrays, require_squeue=True)
        return True

    def _warn_about_full_queue(self, array: JobArray) -> None:
        if time.monotonic() - self._warned_at < WARNING_INTERVAL_SECONDS:
            return
        cluster = read_target_cluster(os.environ)
        if code := limits.find_submit_limit(complete_request(array, cluster), cluster):
            self._warned_at = time.monotonic()
            logger.warning(
                f"sbatch accepts no job ({code}); waiting for your or your group's other jobs to end. If `squeue` "
                "lists none, the limit is 0: press Ctrl-C and choose another account, qos or partition."
            )


def _cancel_jobs(folder: Path, statuses: Sequence[JobStatus]) -> None:
    # Go backwards, because cancelling a job starts the jobs that wait for it to end.
    for submission, indices, jobs in reversed(group_by_submission(statuses, read_manifest(folder))):
        scheduler.cancel(jobs, submission.slurm_cluster)
        record_event(folder, "cancelled", submission, indices=indices)


def _cancel_blocked(observations: Sequence[Observation], arrays: Sequence[JobArray]) -> list[Observation]:
    """Report jobs as cancelled if they were never submitted because a failed dependency blocks their array."""
    statuses = [observation.status for observation in observations]
    blockers = {array.name: find_blocker(array, statuses) for array in arrays}
    updated = []
    for observation in observations:
        status = observation.status
        if status.job is None and (blocker := blockers[status.array_name]):
            status = dataclasses.replace(status, state="cancelled", reason=blocker)
        updated.append(Observation(status, observation.is_live))
    return updated


def _is_blocked(array: JobArray, observations: Sequence[Observation]) -> bool:
    """Check whether a failed dependency blocks an array. A queued job may still succeed, whatever it has recorded."""
    return bool(find_blocker(array, [observation.status for observation in observations if not observation.is_live]))


def _list_unsubmitted(observations: Sequence[Observation], array: JobArray) -> list[int]:
    """List the indices of an array that are neither queued nor done."""
    idle = [o.status for o in observations if o.status.array_name == array.name and not o.is_live]
    return [status.index for status in idle if status.state not in DONE_STATES]


def _describe_unsubmitted(folder: Path, arrays: Sequence[JobArray], new_submissions: Sequence[Submission]) -> str:
    """Format the message that lists the jobs still missing after a partial submission."""
    observations = observe(folder, arrays)
    submitted = {(submission.array.name, index) for submission in new_submissions for index in submission.indices}
    parts = []
    for array in arrays:
        indices = [index for index in _list_unsubmitted(observations, array) if (array.name, index) not in submitted]
        if indices:
            parts.append(f"{array.name} {format_ranges(indices)}")
    listing = ", ".join(parts)
    return (
        f"these jobs were not submitted: {listing}. The others continue (see `llama-c4 status {quote_path(folder)}`). "
        "Run the same command to submit the missing jobs."
    )
