"""A job of SLURM that was told to stop puts itself back into the queue, whatever the scheduler did meanwhile."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from datetime import datetime, timedelta

from llama_c4.launch.job import Start
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.limits import seconds_of
from llama_c4.launch.slurm.scheduler import SchedulerError
from llama_c4.runtime.atomic_io import read_json, write_json

ATTEMPTS = 5
PAUSE_SECONDS = 2.0
ENDING = ("COMPLETING", "CANCELLED", "PREEMPTED", "REQUEUED", "PENDING")
"""States of a job whose end SLURM has begun."""
TIME_LIMIT = "TimeLimit"
EARLY_SIGNAL_SECONDS = 60
"""SLURM may send the warning signal this much earlier than requested."""


def restarts_so_far(environ: Mapping[str, str]) -> int:
    """How often SLURM has started this job again."""
    text = environ.get("SLURM_RESTART_COUNT", "")
    return int(text) if text.isdigit() else 0


def requeue(job: str, *, pause_seconds: float = PAUSE_SECONDS) -> str:
    """Put a running job back into the queue, unless SLURM is ending it.

    A job that is cancelled must stay so. One that is ended by its time limit, as it had no time to save before, is over
    for SLURM unless it is put back, and so is one that is preempted where PreemptMode is CANCEL.

    Args:
        job: `ARRAY_TASK` in an array. One of its tasks has the array's own number as SLURM_JOB_ID, which means all of
            them to scontrol: cancelled and finished ones would start again.
        pause_seconds: Between two attempts, for a scheduler that is busy.
    Returns:
        Why it is not in the queue; empty where it is, or SLURM decides.
    """
    reason = ""
    for attempt in range(ATTEMPTS):
        if attempt:
            time.sleep(pause_seconds)
        if _is_ended_for_good(job):
            return ""
        try:
            scheduler.requeue(job)
        except SchedulerError as error:
            reason = error.reason or str(error)
            if "pending" not in reason.lower():
                continue
        return ""
    return f"its state is saved, but scontrol requeue {job} failed: {reason}; the same command goes on"


def count_timeout(start: Start, job: str) -> str:
    """Count a stop at the time limit against `max_num_timeout`.

    Returns:
        The reason not to requeue the job; empty if the limit allows it or the job stopped for another reason.
    """
    resources = start.submission.resources
    if resources.max_num_timeout is None:
        return ""
    details = _show_task(job)
    times = re.search(r"\bRunTime=([\d:-]+) TimeLimit=(\S+)", details)
    if times is None or times[1] == "00:00:00" or re.search(r"\bPreemptTime=\d", details):
        return ""
    if seconds_of(times[2]) - seconds_of(times[1]) > (resources.signal_seconds or 0) + EARLY_SIGNAL_SECONDS:
        return ""
    path, name = start.place.record.with_suffix(".timeouts"), start.submission.name
    timeouts = 1 + (read_json(path).get(name, 0) if path.exists() else 0)
    write_json(path, {name: timeouts})
    if timeouts <= resources.max_num_timeout:
        return ""
    return f"reached its time limit and {resources.describe('max_num_timeout')}; repeat the command to resume"


def _show_task(job: str) -> str:
    """Return the job's line of `scontrol show job`; empty if the controller does not answer."""
    try:
        text = scheduler.show(job)
    except SchedulerError:
        return ""
    array, _, task = job.partition("_")
    pattern = rf"JobId=\d+ ArrayJobId={array} ArrayTaskId={task} " if task else f"JobId={job} "
    return next((line for line in text.splitlines() if re.match(pattern, line)), "")


def _is_ended_for_good(job: str) -> bool:
    """Whether the scheduler is ending the job, and neither for its time limit nor for another job."""
    own = _show_task(job)
    found = re.search(r"\bJobState=(\w+)(?: Reason=(\w+))?", own)
    return found is not None and found[1] in ENDING and found[2] != TIME_LIMIT and not _ends_for_another(own)


def _ends_for_another(job: str) -> bool:
    """Whether a preemption ends a job. One that is cancelled in the grace of one ends later than that began."""
    found = re.search(r" EndTime=([\dT:-]{19}) .* PreemptTime=([\dT:-]{19})", job)
    if found is None:
        return False
    ended, preempted = map(datetime.fromisoformat, found.groups())
    return ended - preempted <= timedelta(seconds=1)  # SLURM looks at its clock twice
