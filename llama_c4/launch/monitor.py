"""Submit job arrays, wait for them, and list or cancel their jobs (`llama-c4 jobs`), with any launcher."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_count, quote_path
from llama_c4.launch.job_arrays import TERMINAL_STATES, Cluster, JobArray, JobStatus, load_cluster
from llama_c4.launch.manifest import (
    count_submitted,
    find_latest_submission,
    list_submitted_arrays,
    read_manifest,
    record_event,
)
from llama_c4.launch.paths import JOB_MANIFEST_FILE, JobPaths
from llama_c4.launch.settings.schema import LAUNCH_FIELDS
from llama_c4.log import get_logger
from llama_c4.runtime.outcome import JobOutcome, JobState, report_outcomes

logger = get_logger(__name__)


def submit_and_wait(
    folder: Path, arrays: Sequence[JobArray], *, launcher: str, only_if_needed: bool = False
) -> list[JobStatus]:
    """Submit arrays and wait for them.

    Args:
        folder: The folder of the jobs' files.
        only_if_needed: Wait only for jobs that need this process to start them: local and deferred jobs.
    Returns:
        The final status of every job, or an empty list if this process did not wait. With the launcher setting
        `detach`, it does not wait unless all jobs have ended.
    Raises:
        TrainingError: The scheduler rejected a submission.
    """
    cluster, num_before = load_cluster(launcher), count_submitted(folder)
    cluster.submit(folder, arrays)
    num_new, num_jobs = count_submitted(folder) - num_before, sum(array.num_jobs for array in arrays)
    command = f"llama-c4 jobs {quote_path(folder)}"
    statuses = cluster.read_statuses(folder, arrays)
    num_deferred = sum(status.state == "deferred" for status in statuses)
    remark = "" if num_new + num_deferred == num_jobs else " (the others are pending, running or finished)"
    hint = f"list them with `{command}`, and add --cancel to cancel them"
    logger.info(f"{num_new} of {format_count(num_jobs, 'job')} submitted to {launcher}{remark}; {hint}")
    if not cluster.is_local and (outdated := _list_outdated_settings(folder, arrays, statuses)):
        hint = f"to apply the new settings, run `{command} --cancel` and then this command again"
        logger.info(f"pending and running jobs keep {', '.join(outdated)}; {hint}")
    all_ended = all(status.state in TERMINAL_STATES for status in statuses)
    is_detached = not all_ended and any(array.resources.detach for array in arrays)
    if num_deferred:
        advice = "run the same command again after" if is_detached else "keep this command running while"
        logger.warning(
            f"the submit limit defers {format_count(num_deferred, 'job')}. To submit them, {advice} other jobs end."
        )
    if is_detached or (only_if_needed and not cluster.is_local and not num_deferred):
        cluster.detach(folder)
        return []
    try:
        cluster.wait(folder, arrays, log_prefix=f"{launcher}: ")
    except KeyboardInterrupt:
        logger.error(f"running jobs continue; run the same command to resume waiting, or `{command} --cancel`")
        raise
    return cluster.read_statuses(folder, arrays)


def _list_outdated_settings(folder: Path, arrays: Sequence[JobArray], statuses: Sequence[JobStatus]) -> list[str]:
    """List the settings that pending and running jobs were submitted with, where this command requests other values."""
    submissions, requested = read_manifest(folder), {array.name: array.resources for array in arrays}
    outdated: dict[str, None] = {}
    for status in statuses:
        submission = find_latest_submission(submissions, status.array_name, status.index)
        if submission is not None and status.state not in TERMINAL_STATES:
            old, new = submission.resources, requested[status.array_name]
            changed = [key for key in LAUNCH_FIELDS if key != "detach" and getattr(old, key) != getattr(new, key)]
            outdated |= {old.describe(key): None for key in changed}
    return list(outdated)


def reopen_jobs(folder: Path, array: JobArray, cluster: Cluster, is_current: Callable[[int, JobState], bool]) -> None:
    """Let the next submission repeat the jobs that are done, but whose work has since been deleted or changed.

    Args:
        is_current: Given a job's index and recorded state, checks from its output whether that state still holds.
    """
    if not (submissions := read_manifest(folder)):
        return
    for status in cluster.read_statuses(folder, [array]):
        submission = find_latest_submission(submissions, array.name, status.index)
        if (
            submission is not None
            and status.state in ("succeeded", "diverged")
            and not is_current(status.index, status.state)
        ):
            record_event(folder, "reopened", submission, indices=[status.index])


def read_outcome(folder: Path, status: JobStatus) -> JobOutcome:
    """Return the outcome of a job that is no longer awaited, with the path of its log."""
    log = JobPaths(folder, status.array_name, status.index).log
    return status.outcome._replace(reason=f"{status.reason}; see {log}") if log.exists() else status.outcome


def report_jobs(folder: Path, statuses: Sequence[JobStatus]) -> int:
    """Log the jobs that did not succeed, and return the command's exit code."""
    return report_outcomes([(status.label, read_outcome(folder, status)) for status in statuses])


def _summarize_states(statuses: Sequence[JobStatus]) -> str:
    """Format the number of jobs in each state, such as `1 failed, 4 running, 1 succeeded`."""
    counts = Counter(status.state for status in statuses)
    return ", ".join(f"{count} {state}" for state, count in sorted(counts.items()))


class StatusLogger:
    """Logs the summary of job states whenever it changes."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._last = ""

    def update(self, statuses: Sequence[JobStatus]) -> None:
        current = _summarize_states(statuses)
        if current != self._last:
            self._last = current
            logger.info(f"{self._prefix}{current}")


def show_all(outputs: Path) -> int:
    """Print one summary line per job folder below `outputs`, with the most recently submitted last."""
    manifests = _find_manifests(outputs)
    if not manifests:
        print(f"no job folders in {outputs}")
    for manifest in manifests:
        cluster, arrays = _load_job_folder(manifest.parent)
        print(f"{manifest.parent}\t{_summarize_states(cluster.read_statuses(manifest.parent, arrays))}", flush=True)
    return 0


def show_jobs(folder: Path) -> int:
    """Print one line per job and a summary. If `folder` only contains job folders, summarize each of them instead."""
    if not (folder / JOB_MANIFEST_FILE).exists() and _find_manifests(folder):
        return show_all(folder)
    cluster, arrays = _load_job_folder(folder)
    statuses = cluster.read_statuses(folder, arrays)
    for status in statuses:
        log_path = JobPaths(folder, status.array_name, status.index).log
        columns = [status.label, status.job or "-", status.state, format_count(status.attempts, "attempt")]
        print("\t".join([*columns, str(log_path), status.reason.partition("\n")[0]]))
    print(_summarize_states(statuses))
    return 0


def cancel_jobs(folder: Path) -> int:
    """Cancel all pending and running jobs."""
    cluster, arrays = _load_job_folder(folder)
    cluster.cancel(folder, arrays)
    statuses = cluster.read_statuses(folder, arrays)
    is_busy = any(status.state == "running" for status in statuses)
    print(
        f"{_summarize_states(statuses)}{'; running jobs were asked to save a checkpoint and exit' if is_busy else ''}"
    )
    return 0


def _find_manifests(directory: Path) -> list[Path]:
    """List the submission log of each job folder below a directory once, oldest first."""
    manifests: dict[Path, Path] = {}
    # `**` does not follow links, such as an outputs/sweeps that points to another disk.
    for pattern in ("**", "*/*"):
        for path in directory.glob(f"{pattern}/{JOB_MANIFEST_FILE}"):
            if path.parent != directory and (path.parent / "stages").is_dir():
                manifests.setdefault(path.resolve(), path)
    return sorted(manifests.values(), key=lambda path: path.stat().st_mtime)


def _load_job_folder(folder: Path) -> tuple[Cluster, list[JobArray]]:
    submissions = read_manifest(folder)
    if not submissions:
        raise CheckpointError(
            f"{folder} has no jobs ({JOB_MANIFEST_FILE} is missing or empty). "
            f"List job folders with `llama-c4 jobs [DIR]`."
        )
    return load_cluster(submissions[-1].launcher), list_submitted_arrays(submissions)
