"""Take jobs out of the queue that a campaign or study has submitted before their runs were known."""

import time
from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.launch.job_arrays import DONE_STATES, TERMINAL_STATES, JobArray, load_cluster
from llama_c4.launch.manifest import Submission, find_latest_submission, read_manifest
from llama_c4.launch.paths import JobPaths, count_planned_jobs, read_record
from llama_c4.log import get_logger
from llama_c4.runtime.folder_lock import STOP_SECONDS, FolderLock
from llama_c4.runtime.outcome import JobOutcome

logger = get_logger(__name__)

POLL_SECONDS = 2.0
LOCK_TIMEOUT_SECONDS = 900.0
"""A command holds the lock while it submits all jobs, which a busy scheduler can delay by minutes."""


def lock_campaign(folder: Path) -> FolderLock:
    """Wait until no other command or job changes the plans or the queued jobs of a campaign or study."""
    return FolderLock(folder, wait_seconds=LOCK_TIMEOUT_SECONDS)


def withdraw_surplus(folder: Path) -> None:
    """Withdraw the submitted jobs for which their round's plan has no run."""
    submissions = read_manifest(folder)
    latest: dict[JobPaths, Submission] = {}
    for submission in submissions:
        if submission.step != "abandoned":
            latest |= {JobPaths(folder, submission.array.name, index): submission for index in submission.indices}
    round_names = {job.array_name for job in latest}
    num_planned = {name: count_planned_jobs(JobPaths(folder, name, 0)) for name in round_names}

    surplus = []
    for job, submission in latest.items():
        num_runs = num_planned[job.array_name]
        may_have_run = num_runs is None or job.index < num_runs
        if may_have_run or submission.launcher != submissions[-1].launcher:
            continue
        record = read_record(job)
        is_done = record is not None and record.submission == submission.name and record.state in DONE_STATES
        if not is_done:
            surplus.append(job)
    if not surplus:
        return
    try:
        load_cluster(submissions[-1].launcher).withdraw(folder, surplus)
    except (TrainingError, UserError) as error:  # a site may not let jobs reach the scheduler
        logger.warning(f"the jobs that are not needed stay queued, and will end as soon as they start: {error}")


def cancel_blocked(folder: Path, launcher: str, arrays: Sequence[JobArray], reason: str) -> None:
    """Cancel the queued jobs of rounds that cannot get their runs. Unlike surplus jobs, `resume` submits them again."""
    cluster = load_cluster(launcher)
    try:
        queued = [status for status in cluster.read_statuses(folder, arrays) if status.state not in TERMINAL_STATES]
        jobs = [JobPaths(folder, status.array_name, status.index) for status in queued]
        cluster.withdraw(folder, jobs, JobOutcome("cancelled", reason))
    except (TrainingError, UserError) as error:
        logger.warning(f"the later jobs stay queued, and will fail as soon as they start: {error}")


def wait_for_cancelled_jobs(folder: Path) -> None:
    """Wait for the jobs that still save a checkpoint: they look active, but will not finish their runs.

    The caller must not hold the campaign's lock, which those jobs may need.

    Raises:
        ConfigError: They do not exit in time.
    """
    if not _has_exiting_jobs(folder):
        return
    logger.info("waiting for the cancelled jobs to exit")
    deadline = time.monotonic() + STOP_SECONDS
    while _has_exiting_jobs(folder):
        if time.monotonic() > deadline:
            raise ConfigError(f"{folder}: cancelled jobs are still exiting. Repeat this command once they have ended.")
        time.sleep(POLL_SECONDS)


def _has_exiting_jobs(folder: Path) -> bool:
    submissions = read_manifest(folder)
    for submission in submissions:
        array = submission.array
        unfinished = set()
        for index in submission.cancelled:
            record = read_record(JobPaths(folder, array.name, index))
            is_done = record is not None and record.state in DONE_STATES
            if not is_done and find_latest_submission(submissions, array.name, index) is submission:
                unfinished.add(index)
        if unfinished and unfinished & load_cluster(submission.launcher).find_active(folder, array):
            return True
    return False
