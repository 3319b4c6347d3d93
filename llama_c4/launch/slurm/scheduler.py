"""What SLURM's commands say, as plain values. A command that fails is an error; what it does not mention is absent.

Where a site has several clusters, `cluster` names the one that is asked; None is the one of this machine.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from llama_c4.config.errors import TrainingError
from llama_c4.launch.slurm.environment import for_clients

COMMAND_SECONDS = 60.0
ATTEMPTS = 3
PAUSE_SECONDS = 1.0
USUAL_ARRAY_SIZE = 1001
"""SLURM's own default of MaxArraySize."""

WAITING = (
    "PENDING",
    "REQUEUED",
    "REQUEUE_FED",
    "REQUEUE_HOLD",
    "RESV_DEL_HOLD",
    "SPECIAL_EXIT",
    "SUSPENDED",
    "STOPPED",
)
PREEMPTED = "PREEMPTED"
"""In the queue the end of a job that comes back no more: one that does is PENDING in the same moment."""
AT_WORK = ("RUNNING", "COMPLETING", "CONFIGURING", "SIGNALING", "STAGE_OUT", "RESIZING")
HELD = "JobHeldUser"


class SchedulerError(TrainingError):
    """A command of SLURM is missing, failed or did not answer; `reason` is what it said."""

    def __init__(self, message: str, *, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True)
class Queued:
    """A job as squeue shows it: its name for people (`12_3` in an array), state, reason, and the name it was given."""

    job: str
    state: str
    reason: str
    name: str

    @property
    def is_live(self) -> bool:
        return self.state in (*WAITING, *AT_WORK)

    @property
    def is_held(self) -> bool:
        return self.state == "PENDING" and self.reason == HELD


def queue(names: Collection[str], cluster: str | None = None) -> list[Queued]:
    """The jobs with one of these names that the controller still knows, ended ones too.

    Raises:
        SchedulerError: squeue does not answer.
    """
    if not names:
        return []
    # Without --all there are no jobs of hidden partitions; with it also those that went to another cluster.
    wanted = ("--noheader", "--array", "--all", "--states=all", "--format=%i|%T|%r|%j")
    text = _command("squeue", *wanted, f"--name={','.join(sorted(names))}", cluster=cluster)
    rows = [line.strip().split("|", 3) for line in text.splitlines()]
    return [Queued(*row) for row in rows if len(row) == 4 and row[3] in names and row[1] != "REVOKED"]


def accounting(jobs: Collection[str], cluster: str | None = None) -> dict[str, str]:
    """Job → its last state in the accounts, such as `FAILED`; empty where this cluster keeps none.

    Args:
        jobs: Numbers of jobs and arrays.
    """
    if not jobs:
        return {}
    wanted = ("--noheader", "--parsable2", "--allocations", "--format=JobID,State")
    try:
        text = _command("sacct", *wanted, f"--jobs={','.join(sorted(jobs))}", cluster=cluster)
    except SchedulerError:
        return {}
    rows = [line.split("|") for line in text.splitlines()]
    plain = [row for row in rows if len(row) == 2 and re.fullmatch(r"\d+(_\d+)?", row[0])]
    return {job: state.split(" ")[0].rstrip("+") for job, state in plain if state}


def max_array_size(cluster: str | None = None) -> int:
    """Most tasks of an array; SLURM's usual number where the controller does not say."""
    site = _site(cluster)
    tasks = re.findall(r"\bmax_array_tasks=(\d+)", site.get("SchedulerParameters", ""))
    return max(1, min(map(int, (site.get("MaxArraySize", USUAL_ARRAY_SIZE), *tasks))))


def job_defaults(cluster: str | None = None) -> str:
    """What jobs of all partitions get unless they ask, such as `DefCpuPerGPU=8`; empty where the cluster has none."""
    return _site(cluster).get("JobDefaults", "")


def _site(cluster: str | None) -> dict[str, str]:
    """The settings of a cluster; none where the controller does not say."""
    try:
        text = _command("scontrol", "show", "config", cluster=cluster)
    except SchedulerError:
        return {}
    return dict(re.findall(r"^(\w+) *= *(.*)$", text, re.MULTILINE))


def refusal(options: Sequence[str], environ: Mapping[str, str]) -> str:
    """Why sbatch would not take a job with these options; empty where it would. Nothing is submitted."""
    try:
        _command("sbatch", "--test-only", *options, "--wrap=true", environ=environ)
    except SchedulerError as error:
        return error.reason
    return ""


def partitions_named(names: str | None, cluster: str | None = None) -> list[dict[str, str]]:
    """What `scontrol show partition` says of some.

    Args:
        names: As sbatch takes them; None is the default one.
    """
    wanted = None if names is None else names.split(",")
    return [
        row
        for row in _shown("partition", cluster=cluster)
        if (row.get("Default") == "YES" if wanted is None else row.get("PartitionName") in wanted)
    ]


def nodes(names: str, cluster: str | None = None) -> list[dict[str, str]]:
    """What `scontrol show node` says of nodes, named as SLURM writes lists of them."""
    return [row for row in _shown("node", names, cluster=cluster) if "NodeName" in row]


def _shown(*words: str, cluster: str | None) -> list[dict[str, str]]:
    """A row for each line of `scontrol show`; none where the controller does not say."""
    try:
        text = _command("scontrol", "--all", "--oneliner", "show", *words, cluster=cluster)
    except SchedulerError:
        return []
    return [dict(word.partition("=")[::2] for word in line.split()) for line in text.splitlines()]


def may_exceed_partitions(qos: str) -> bool:
    """Whether jobs of a quality of service may take longer than their partition allows."""
    try:
        text = _command("sacctmgr", "--noheader", "--parsable2", "show", "qos", qos, "format=Flags")
    except SchedulerError:
        return False
    return "PartitionTimeLimit" in text


def release(job: str, cluster: str | None = None) -> None:
    """Let a job run that was submitted held. Raises SchedulerError."""
    _command("scontrol", "release", job, cluster=cluster, attempts=ATTEMPTS)


def show(job: str) -> str:
    """What the controller knows of a job of this cluster, a line for each task. Raises SchedulerError."""
    return _command("scontrol", "--oneliner", "show", "job", job)


def requeue(job: str) -> None:
    """Put a running job of this cluster back into the queue. Raises SchedulerError."""
    _command("scontrol", "requeue", job)


def cancel(jobs: Sequence[str], cluster: str | None = None) -> None:
    """End jobs. Raises SchedulerError."""
    if jobs:
        _command("scancel", *jobs, cluster=cluster, attempts=ATTEMPTS)


def _command(
    *words: str, cluster: str | None = None, environ: Mapping[str, str] | None = None, attempts: int = 1
) -> str:
    where = [] if cluster is None else [f"--clusters={cluster}"]
    command = [words[0], *where, *words[1:]]
    environ = for_clients(os.environ) if environ is None else environ
    for attempt in range(attempts):
        if attempt:
            time.sleep(PAUSE_SECONDS)
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, timeout=COMMAND_SECONDS, errors="replace", env=environ
            )
        except FileNotFoundError as error:
            raise SchedulerError(
                f"{words[0]}: there is no such command here; is this a machine of a SLURM cluster?"
            ) from error
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = str(error)
        else:
            if done.returncode == 0:
                return done.stdout
            reason = done.stderr.strip() or f"exit code {done.returncode}"
    reason = "; ".join(line.removeprefix(f"{words[0]}: error: ") for line in reason.splitlines())
    text = f"{' '.join(words[:2])} failed: {reason}; give the same command again once SLURM answers"
    raise SchedulerError(text, reason=reason)
