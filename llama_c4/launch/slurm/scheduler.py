"""Wrappers around SLURM's commands that parse the output into plain values.

A failed command raises SchedulerError unless a fallback is documented. On a multi-cluster site, `cluster` selects the
cluster to query; None means this machine's.
"""

import math
import os
import pwd
import re
import shutil
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from llama_c4.config.errors import TrainingError

TIMEOUT_SECONDS = 60.0
MAX_ATTEMPTS = 3  # for `release` and `cancel`; the other commands are not retried here
PAUSE_SECONDS = 1.0
DEFAULT_MAX_ARRAY_SIZE = 1001
"""SLURM's default for MaxArraySize."""
NAMES_PER_QUERY = 500  # Linux limits one argument to 128 KiB

PENDING_STATES = (
    "PENDING",
    "EXPEDITING",
    "REQUEUED",
    "REQUEUE_FED",
    "REQUEUE_HOLD",
    "RESV_DEL_HOLD",
    "SPECIAL_EXIT",
    "SUSPENDED",
    "STOPPED",
)
PREEMPTED = "PREEMPTED"
"""In squeue, the final state of a job that is not requeued. A requeued job becomes PENDING immediately."""
RUNNING_STATES = ("RUNNING", "COMPLETING", "CONFIGURING", "SIGNALING", "STAGE_OUT", "RESIZING")
HELD_REASON = "JobHeldUser"
FILTER_PREFIXES = ("SQUEUE_", "SACCT_", "SCONTROL_", "SCANCEL_", "SLURM_CLUSTERS", "SLURM_TIME_FORMAT")
"""Prefixes of the variables that change a command's job selection or output format."""
WIDENING_SUFFIXES = ("_ALL", "_FEDERATION")
"""Suffixes of the filter variables that are kept, because they can only make a command list more jobs."""
_SECONDS_PER_FIELD = {1: (60,), 2: (60, 1), 3: (3600, 60, 1)}
"""Number of fields → seconds per field, for the formats MINUTES, MINUTES:SECONDS and HOURS:MINUTES:SECONDS."""
TRANSIENT_ERRORS = (
    "Requested node configuration is not available",
    "Requested nodes are busy",
    "Job can not start due to maintenance reservation",
    "Invalid time specified",  # a reservation that begins later
)
"""Errors of `sbatch --test-only` for a job that no node can run right now, but that sbatch would queue.

Any other error also makes the real sbatch fail.
"""
USER_SUBMIT_LIMITS = ("QOSMaxSubmitJobPerUserLimit", "AssocMaxSubmitJobLimit")
SUBMIT_LIMITS = (*USER_SUBMIT_LIMITS, "MaxSubmitJobsPerAccount", "QOSGrpSubmitJobsLimit", "AssocGrpSubmitJobsLimit")
"""SLURM's reason codes for too many pending and running jobs, of one user or of a group. Each array task counts."""
_LIMIT_FIELDS = ("MaxWall", "MaxTRES", "MaxTRESPerNode", "MaxTRESMins", "GrpTRES")
"""The limits that both a QOS and an association can have."""


class SchedulerError(TrainingError):
    """A SLURM command is missing, failed or timed out. `reason` holds its error output."""

    def __init__(self, message: str, *, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True)
class QueueEntry:
    """One row of squeue: the job id (`12_3` for an array task), state, reason and job name."""

    job: str
    state: str
    reason: str
    name: str

    @property
    def is_live(self) -> bool:
        return self.state in (*PENDING_STATES, *RUNNING_STATES)

    @property
    def is_held(self) -> bool:
        return self.state == "PENDING" and self.reason == HELD_REASON


def check_commands() -> list[str]:
    """Return an error if any SLURM command that the launcher needs is missing."""
    missing = [name for name in ("sbatch", "srun", "squeue", "scontrol") if shutil.which(name) is None]
    return [f"{', '.join(missing)}: not found. Is this machine part of a SLURM cluster?"] if missing else []


def query_queue(names: Collection[str], cluster: str | None = None) -> list[QueueEntry]:
    """List the jobs with one of these names that the controller still tracks, including ended jobs.

    Raises:
        SchedulerError: squeue did not respond.
    """
    # --all includes hidden partitions, but also the REVOKED jobs that moved to another cluster.
    options = ("--noheader", "--array", "--all", "--states=all", "--format=%i|%T|%r|%j")
    sorted_names = sorted(names)
    text = ""
    for start in range(0, len(sorted_names), NAMES_PER_QUERY):
        batch = ",".join(sorted_names[start : start + NAMES_PER_QUERY])
        text += _run_command("squeue", *options, f"--name={batch}", cluster=cluster)

    rows = [line.strip().split("|", 3) for line in text.splitlines()]
    entries = [QueueEntry(*row) for row in rows if len(row) == 4]
    return [entry for entry in entries if entry.name in names and entry.state != "REVOKED"]


def has_queued_jobs(cluster: str | None = None) -> bool:
    """Check whether this user has any job in the queue. Raises SchedulerError."""
    text = _run_command("squeue", "--noheader", "--all", "--me", "--format=%i", cluster=cluster)
    return re.search(r"^\s*\d", text, re.MULTILINE) is not None


def query_accounting(jobs: Collection[str], cluster: str | None = None) -> dict[str, str]:
    """Return job id → latest state in sacct, such as `FAILED`. The result is empty if accounting is unavailable.

    Args:
        jobs: Ids of jobs and job arrays.
    """
    states = _query_sacct(jobs, "State", cluster)
    # "CANCELLED by 1000" and "CANCELLED+" both become "CANCELLED".
    return {job: state.split(" ")[0].rstrip("+") for job, state in states.items()}


def query_job_nodes(jobs: Collection[str], cluster: str | None = None) -> dict[str, str]:
    """Return job id → the nodes on which it last ran, such as `node[7-8]`; empty if accounting is unavailable."""
    nodes = _query_sacct(jobs, "NodeList", cluster)
    return {job: names for job, names in nodes.items() if names != "None assigned"}


def _query_sacct(jobs: Collection[str], field: str, cluster: str | None) -> dict[str, str]:
    """Return job id → the value of a field in sacct, for the jobs that have one."""
    if not jobs:
        return {}
    options = ("--noheader", "--parsable2", "--allocations", f"--format=JobID,{field}")
    text = _query("sacct", *options, f"--jobs={','.join(sorted(jobs))}", cluster=cluster)
    rows = [line.split("|") for line in text.splitlines()]
    job_rows = [row for row in rows if len(row) == 2 and re.fullmatch(r"\d+(_\d+)?", row[0])]
    return {job: value for job, value in job_rows if value}


def query_max_array_size(cluster: str | None = None) -> int:
    """Return the maximum number of tasks per array, or SLURM's default if the controller does not report it."""
    config = query_config(cluster)
    size = int(config.get("MaxArraySize", DEFAULT_MAX_ARRAY_SIZE))
    for task_limit in re.findall(r"\bmax_array_tasks=(\d+)", config.get("SchedulerParameters", "")):
        size = min(size, int(task_limit))
    return max(1, size)


def query_config(cluster: str | None) -> dict[str, str]:
    """Return the cluster's configuration, which is empty if the controller does not respond."""
    text = _query("scontrol", "show", "config", cluster=cluster)
    return dict(re.findall(r"^(\w+) *= *(.*)$", text, re.MULTILINE))


def check_submission(options: Sequence[str], environ: Mapping[str, str]) -> str:
    """Run `sbatch --test-only` with these options, and return its error or "". Nothing is submitted."""
    try:
        _run_command("sbatch", "--test-only", *options, "--wrap=true", environ=environ)
    except SchedulerError as error:
        return error.reason
    return ""


def query_partitions(names: str | None, cluster: str | None = None) -> list[dict[str, str]]:
    """Return the fields of `scontrol show partition` for the given partitions.

    Args:
        names: Comma-separated partition names; None selects the default partition.
    """
    partitions = _query_scontrol("partition", cluster=cluster)
    if names is None:
        return [partition for partition in partitions if partition.get("Default") == "YES"]
    return [partition for partition in partitions if partition.get("PartitionName") in names.split(",")]


def query_nodes(names: str, cluster: str | None = None) -> list[dict[str, str]]:
    """Return the fields of `scontrol show node` for a SLURM host list, such as `n[1-4]`."""
    return [row for row in _query_scontrol("node", names, cluster=cluster) if "NodeName" in row]


def _query_scontrol(*args: str, cluster: str | None) -> list[dict[str, str]]:
    """Parse each line of `scontrol show` into a dict. The list is empty if the controller does not respond."""
    text = _query("scontrol", "--all", "--oneliner", "show", *args, cluster=cluster)
    records = []
    for line in text.splitlines():
        record = {}
        for field in line.split():
            key, _, value = field.partition("=")
            record[key] = value
        records.append(record)
    return records


def qos_overrides_time_limit(qos: str) -> bool:
    """Check whether a quality of service (QOS) lets jobs exceed their partition's time limit."""
    return "PartitionTimeLimit" in _query("sacctmgr", "--noheader", "--parsable2", "show", "qos", qos, "format=Flags")


def query_qos() -> list[dict[str, str]]:
    """Return the name, flags and limits of every QOS."""
    return _query_sacctmgr("qos", fields=("Name", "Flags", "MaxTRESPU", "MaxTRESPA", *_LIMIT_FIELDS))


def query_associations(cluster_name: str, account: str | None) -> list[dict[str, str]]:
    """Return this user's associations with an account, including the limits that they inherit.

    Args:
        account: None selects the user's default account.
    """
    try:
        user = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:  # in a container
        return []
    selection = [f"user={user}", f"cluster={cluster_name}", "onlydefaults" if account is None else f"account={account}"]
    return _query_sacctmgr("association", *selection, fields=("Partition", "QOS", "DefaultQOS", *_LIMIT_FIELDS))


def _query_sacctmgr(*args: str, fields: Sequence[str]) -> list[dict[str, str]]:
    """Parse each line of `sacctmgr show` into a dict. The list is empty if accounting is unavailable."""
    text = _query("sacctmgr", "--noheader", "--parsable2", "show", *args, f"format={','.join(fields)}")
    rows = [line.split("|") for line in text.splitlines()]
    return [dict(zip(fields, row, strict=True)) for row in rows if len(row) == len(fields)]


def parse_time_limit(text: str) -> float:
    """Convert a SLURM time to seconds. Zero and keywords such as UNLIMITED become infinity."""
    match = re.fullmatch(r"(?:(\d+)-)?(\d+(?::\d+){0,2})", text)
    if match is None:
        return math.inf
    days, clock = match.groups()
    fields = [int(field) for field in clock.split(":")]
    # After days, the first field is hours: "1-12" is 36 hours, but "12" is 12 minutes.
    units = (3600, 60, 1)[: len(fields)] if days else _SECONDS_PER_FIELD[len(fields)]
    seconds = int(days or 0) * 86_400
    seconds += sum(field * unit for field, unit in zip(fields, units, strict=True))
    return seconds or math.inf


def release(job: str, cluster: str | None = None) -> None:
    """Release a held job. Raises SchedulerError."""
    _run_command("scontrol", "release", job, cluster=cluster, attempts=MAX_ATTEMPTS)


def show_job(job: str) -> str:
    """Return `scontrol show job` for a job on this cluster, with one line per task. Raises SchedulerError."""
    return _run_command("scontrol", "--oneliner", "show", "job", job)


def requeue(job: str) -> None:
    """Requeue a running job on this cluster. Raises SchedulerError."""
    _run_command("scontrol", "requeue", job)


def cancel(jobs: Sequence[str], cluster: str | None = None) -> None:
    """Cancel jobs. Raises SchedulerError."""
    if jobs:
        _run_command("scancel", *jobs, cluster=cluster, attempts=MAX_ATTEMPTS)


def _query(*args: str, cluster: str | None = None) -> str:
    """Return a command's output, which is empty if it fails."""
    try:
        return _run_command(*args, cluster=cluster)
    except SchedulerError:
        return ""


def _run_command(
    *args: str, cluster: str | None = None, environ: Mapping[str, str] | None = None, attempts: int = 1
) -> str:
    cluster_option = [] if cluster is None else [f"--clusters={cluster}"]
    command = [args[0], *cluster_option, *args[1:]]
    if environ is None:  # without display filters: a job that squeue hides counts as gone, and would be submitted again
        environ = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(FILTER_PREFIXES) or name.endswith(WIDENING_SUFFIXES)
        }
    for attempt in range(attempts):
        if attempt:
            time.sleep(PAUSE_SECONDS)
        try:
            process = subprocess.run(
                command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, errors="replace", env=environ
            )
        except FileNotFoundError as error:
            raise SchedulerError(f"{args[0]}: command not found. Is this machine part of a SLURM cluster?") from error
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = str(error)
        else:
            if process.returncode == 0:
                return process.stdout
            reason = process.stderr.strip() or f"exit code {process.returncode}"
    reason = "; ".join(line.removeprefix(f"{args[0]}: error: ") for line in reason.splitlines())
    text = f"{' '.join(args[:2])} failed: {reason}; run the same command again once SLURM responds"
    raise SchedulerError(text, reason=reason)
