"""Submit the jobs of an array to SLURM, each exactly once.

An array's jobs are split into *chunks*, each of which is one SLURM job array. For each chunk, a line is written to the
manifest, the chunk is submitted on hold and released, and a second line is written. If the submitting process dies
before the release, the held chunk never runs: the next command finds it by name, cancels it and submits it again. If
the process dies after the release, the next command finds the chunk and records it as submitted.
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from pathlib import Path

from llama_c4.config.errors import ConfigError
from llama_c4.launch.job_arrays import JobArray, JobStatus
from llama_c4.launch.job_order import JobRef, find_last_array, read_predecessors, split_into_waves
from llama_c4.launch.manifest import Submission, begin_submission, find_latest_submission, read_manifest, record_event
from llama_c4.launch.paths import JobPaths, jobs_folder, read_record
from llama_c4.launch.slurm import limits, scheduler
from llama_c4.launch.slurm.job_states import Observation, find_active, list_deferred, query_queue
from llama_c4.launch.slurm.limits import check_folder_path
from llama_c4.launch.slurm.request import complete_request
from llama_c4.launch.slurm.sbatch import read_target_cluster
from llama_c4.launch.slurm.scheduler import QueueEntry, SchedulerError
from llama_c4.runtime.folder_lock import FolderLock
lazy from llama_c4.launch.slurm.submitit_adapter import submit_held

LOCK_TIMEOUT_SECONDS = 120.0


def submit_array(
    folder: Path, array: JobArray, indices: Sequence[int], observations: Sequence[Observation], source_hash: str
) -> list[int]:
    """Submit as many of these jobs as the submit limit admits, and return the others."""
    if errors := check_folder_path(folder, [array]):  # a stored folder may have any path
        raise ConfigError(*errors)
    submissions = read_manifest(folder)
    cluster = _choose_cluster(array, observations, submissions)
    max_array_size = array.resources.max_array_size or scheduler.query_max_array_size(cluster)
    dependencies = _build_dependency(array, observations, submissions)
    predecessors = read_predecessors(folder, array.name)
    ready = _list_ready_jobs(folder, array.name, indices, predecessors)

    # SLURM throttles each chunk separately, so a top-up must keep all queued jobs together within `parallel`.
    num_live = sum(bool(o.is_live) for o in observations if o.status.array_name == array.name)
    if array.resources.parallel and num_live and list_deferred(observations, array):
        ready = ready[: max(0, array.resources.parallel - num_live)]
    if not ready:
        return sorted(indices)
    array = replace(array, resources=complete_request(array, cluster))
    size = min(len(ready), max_array_size)
    num_admitted = limits.count_admitted(array.resources, cluster, size)
    if num_admitted < size:
        ready = ready[:num_admitted]

    # An array task cannot have a dependency of its own, so each wave of jobs waits for whole chunks. The limit on
    # concurrent jobs also applies per chunk, so the waves of a throttled array run one after another.
    is_throttled = array.resources.parallel is not None and len(ready) > array.resources.parallel
    remaining = set(indices)
    earlier_wave: list[str] = []
    for wave in split_into_waves(folder, ready, predecessors, separate_last=not is_throttled):
        wave_predecessors = [predecessors[index] for index in wave if index in predecessors]
        awaited_chunks = set(earlier_wave)
        for submission in _find_active_jobs(wave_predecessors, array.name).values():
            if submission.job and submission.slurm_cluster == cluster:
                awaited_chunks.add(submission.job)

        job_ids: list[str] = []
        for chunk, parallel, earlier_chunk in split_into_chunks(wave, max_array_size, array.resources.parallel):
            after = sorted(awaited_chunks)
            if earlier_chunk is not None:
                after.append(job_ids[earlier_chunk])
            conditions = list(dependencies)
            if after:
                conditions.append(f"afterany:{':'.join(after)}")
            dependency = ",".join(conditions) or None

            job, num_submitted = _submit_chunk(folder, array, chunk, parallel, dependency, source_hash, cluster)
            remaining -= set(chunk[:num_submitted])
            if num_submitted < len(chunk):
                return sorted(remaining)
            job_ids.append(job)
        earlier_wave = job_ids if is_throttled else []
    return sorted(remaining)


def _list_ready_jobs(
    folder: Path, array_name: str, indices: Sequence[int], predecessors: Mapping[int, JobRef]
) -> list[int]:
    """List the jobs that can be submitted now, predecessors first.

    A job cannot depend on a job that another sweep has deferred, so it is left out, as are the jobs that wait for it.
    """
    awaited = [predecessors[index] for index in indices if index in predecessors]
    unqueued = set()
    for job, submission in _find_active_jobs(awaited, array_name).items():
        if submission.job is None and job.folder != folder.resolve():
            unqueued.add(job)

    ready = []
    for index in chain.from_iterable(split_into_waves(folder, indices, predecessors)):
        if predecessors.get(index) in unqueued:
            unqueued.add(JobRef(folder.resolve(), index))
        else:
            ready.append(index)
    return ready


def _submit_chunk(
    folder: Path,
    array: JobArray,
    indices: Sequence[int],
    parallel: int | None,
    dependency: str | None,
    source_hash: str,
    cluster: str | None,
) -> tuple[str, int]:
    """Submit one chunk and record it in the manifest. While it exceeds a submit limit, drop its second half.

    Returns:
        The chunk's job id and its number of tasks, or ("", 0) if not even one task fits.
    """
    if not indices:
        return "", 0
    submission = begin_submission(
        folder, array, indices, launcher="slurm", source_hash=source_hash, slurm_cluster=cluster
    )
    try:
        job = submit_held(folder, submission, parallel=parallel, dependency=dependency)
    except SchedulerError as error:
        _reconcile_submission(folder, submission, query_queue([submission]), reason=str(error))
        if not limits.parse_submit_limit(error.reason):
            raise
        return _submit_chunk(folder, array, indices[: len(indices) // 2], parallel, dependency, source_hash, cluster)
    scheduler.release(job, cluster)
    record_event(folder, "submitted", submission, job=job)
    return job, len(indices)


def split_into_chunks(
    indices: Sequence[int], size: int, parallel: int | None
) -> Iterator[tuple[Sequence[int], int | None, int | None]]:
    """Split jobs into chunks of at most `size` tasks, with at most `parallel` concurrent tasks in total.

    Yields:
        For each chunk: its jobs, its concurrency limit, and the position of the chunk that it waits for (or None).
    """
    chunks = [indices[i : i + size] for i in range(0, len(indices), size)]
    if parallel is None:
        yield from ((chunk, None, None) for chunk in chunks)
        return
    # Divide the limit among the chunks. If there are more chunks than `parallel`, each extra one waits for another.
    num_chains = min(len(chunks), parallel)
    for position, chunk in enumerate(chunks):
        limit, remainder = divmod(parallel, num_chains)
        if position % num_chains < remainder:
            limit += 1
        predecessor = position - num_chains if position >= num_chains else None
        yield chunk, limit, predecessor


def _choose_cluster(
    array: JobArray, observations: Sequence[Observation], submissions: Sequence[Submission]
) -> str | None:
    """Choose the SLURM cluster for an array. A job can depend only on jobs of the same cluster."""
    for observation in observations:
        submission = find_latest_submission(submissions, observation.status.array_name, observation.status.index)
        if observation.is_live and observation.status.array_name in array.after and submission is not None:
            return submission.slurm_cluster
    return read_target_cluster(os.environ)


def _find_active_jobs(jobs: Sequence[JobRef], array_name: str) -> dict[JobRef, Submission]:
    """Map those jobs that `find_active` lists to their latest submissions."""
    active = {}
    for folder in {job.folder for job in jobs}:
        if (array := find_last_array(folder, array_name)) is None:
            continue
        indices = find_active(folder, array) & {job.index for job in jobs if job.folder == folder}
        submissions = read_manifest(folder)
        for index in indices:
            if (submission := find_latest_submission(submissions, array_name, index)) is not None:
                active[JobRef(folder, index)] = submission
    return active


def _build_dependency(
    array: JobArray, observations: Sequence[Observation], submissions: Sequence[Submission]
) -> list[str]:
    """Build sbatch's `--dependency` on the jobs of earlier arrays that are still in the queue.

    Jobs that have ended are left out, because the caller has already checked them.
    """
    dependency_type = "afterok" if array.condition == "succeeded" else "afterany"
    live = [o.status for o in observations if o.status.array_name in array.after and o.is_live]
    job_ids = [job for _, _, jobs in group_by_submission(live, submissions) for job in jobs]
    return [f"{dependency_type}:{':'.join(job_ids)}"] if job_ids else []


def group_by_submission(
    statuses: Iterable[JobStatus], submissions: Sequence[Submission]
) -> list[tuple[Submission, list[int], list[str]]]:
    """Group jobs by latest submission, and list each group's indices and job ids. A whole chunk has one id."""
    latest = [
        (find_latest_submission(submissions, status.array_name, status.index), status.index) for status in statuses
    ]
    groups = []
    for submission in submissions:
        indices = [index for candidate, index in latest if candidate is submission]
        if not indices:
            continue
        if set(indices) == set(submission.indices):
            job_ids = [submission.job]
        else:
            job_ids = [submission.format_job_id(index) for index in indices]
        groups.append((submission, indices, [job_id for job_id in job_ids if job_id is not None]))
    return groups


@contextmanager
def lock_and_reconcile(folder: Path) -> Iterator[None]:
    """Wait until no other command submits or cancels the folder's jobs, and resolve unconfirmed submissions."""
    with FolderLock(jobs_folder(folder), wait_seconds=LOCK_TIMEOUT_SECONDS):
        submissions = read_manifest(folder)
        unconfirmed = [submission for submission in submissions if submission.step == "submitting"]
        abandoned = [submission for submission in submissions if submission.step == "abandoned"]
        rows = query_queue([*unconfirmed, *abandoned])
        for submission in abandoned:  # an orphaned sbatch may have succeeded after the submission was abandoned
            held = {_parse_array_id(row) for row in rows if row.is_held and row.name == submission.name}
            scheduler.cancel(sorted(held), submission.slurm_cluster)
        for submission in unconfirmed:
            submission_rows = [row for row in rows if row.name == submission.name]
            _reconcile_submission(folder, submission, submission_rows, reason="no such job in the queue")
        yield


def _reconcile_submission(folder: Path, submission: Submission, rows: Sequence[QueueEntry], *, reason: str) -> None:
    """Record an unconfirmed submission as submitted if its chunk was released; otherwise cancel and abandon it."""
    is_released = any(row.is_live and not row.is_held for row in rows)
    if is_released:
        record_event(folder, "submitted", submission, job=_parse_array_id(rows[0]))
        return
    for index in submission.indices:  # a job that has started has recorded the chunk's id
        record = read_record(JobPaths(folder, submission.array.name, index))
        if record is not None and record.submission == submission.name and record.job is not None:
            record_event(folder, "submitted", submission, job=record.job.split("_")[0])
            return
    scheduler.cancel(sorted({_parse_array_id(row) for row in rows if row.is_live}), submission.slurm_cluster)
    record_event(folder, "abandoned", submission, reason="was never released" if rows else reason)


def _parse_array_id(row: QueueEntry) -> str:
    return row.job.split("_")[0]
