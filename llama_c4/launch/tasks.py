"""The unit of work that `status`, `cancel` and `resume` see, and the interface of whatever schedules such units."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol
lazy from statistics import median

from llama_c4.config.schema import RunConfig
from llama_c4.launch.paths import JobPaths
from llama_c4.model.accounting import num_parameters
lazy from llama_c4.results.runs.run_summary import RunSummary
lazy from llama_c4.run.checks.estimate import build_run_plan

ACCEPT_OVERRIDE = "run.code_change=accept"
ACTIVE_STATES = ("running", "queued")
ENDED_STATES = ("done", "stopped early", "diverged")
"""States that `resume` skips."""
STATES = (ENDED_STATES[0], *ACTIVE_STATES, "interrupted", "not started", "failed", "unknown", *ENDED_STATES[1:])


@dataclass(frozen=True)
class Task:
    """A run, which need not have a folder yet, or a job that trains no run.

    Attributes:
        state: One of `STATES`.
        folder: The resolved path of the run folder; None if there is no run, or if it has not been chosen yet.
        size: The number of training tokens and of parameters; zeros if unknown.
        queued_at: Seconds since the epoch. A run that has failed since then is no longer queued.
        failure: The reason why its job has failed, with the machine; empty if there is no such job.
        job: The job that trains the run, if any.
        label: The settings that distinguish the run from its schedule's other runs, if the schedule knows them.
    """

    name: str
    state: str
    folder: Path | None = None
    size: tuple[int, int] = (0, 0)
    queued_at: float = math.inf
    failure: str = ""
    job: JobPaths | None = None
    label: str = ""


UNWRITTEN_REPORT = Task("report", "not started")
"""The task of a study or campaign whose runs have ended, but whose report is missing or outdated."""


class Schedule(Protocol):
    """A sweep's command, a job folder or a campaign."""

    @property
    def folder(self) -> Path: ...

    def read_tasks(self) -> Sequence[Task]:
        """List the tasks. The state of a run is only the schedule's view of it, which its folder may correct."""

    def is_attended(self) -> bool:
        """Check whether a process is working through the schedule, even if no task is active at this moment."""

    def describe(self) -> str:
        """Format the details that the tasks do not show, such as job ids; empty if there are none."""

    def cancel(self) -> None:
        """Start no more tasks, and ask the running ones to save a checkpoint and exit."""

    def resume(self, *, accept: bool, trust_code: bool) -> int:
        """Continue the tasks that have not ended, and return the exit code.

        Args:
            accept: Accept edits of the user's code.
            trust_code: Run the folder's copy of the code, instead of the user's current code.
        """


def measure_size(config: RunConfig) -> tuple[int, int]:
    """Return the `Task.size` of a run."""
    return build_run_plan(config).total_targets, num_parameters(config.model)


def estimate_seconds_left(tasks: Sequence[Task], runs: Mapping[Path, RunSummary], *, num_parallel: int) -> float | None:
    """Estimate the training time of the active tasks; None if unknown.

    A run's time per token is the median of the runs that are closest in size, scaled by the parameter count.

    Args:
        runs: Resolved folder → the run, for runs that have started.
        num_parallel: The number of runs that train at once.
    """
    costs: dict[int, list[float]] = {}  # parameters → seconds per token and parameter
    for run in runs.values():
        seconds = run.seconds("elapsed_seconds")
        if seconds and run.targets and run.planned_parameters:
            costs.setdefault(run.planned_parameters, []).append(seconds / run.targets / run.planned_parameters)

    durations = []
    for task in tasks:
        started_run = runs.get(task.folder) if task.folder else None
        tokens_left, size = task.size
        if started_run and started_run.targets:
            tokens_left -= started_run.targets
        if task.state in ACTIVE_STATES and size and costs:
            closest_size = min(costs, key=lambda other: abs(math.log(other / size)))
            durations.append(tokens_left * size * median(costs[closest_size]))
    if not durations:
        return None
    evenly_shared_seconds = sum(durations) / max(1, num_parallel)
    return max(*durations, evenly_shared_seconds)  # a run cannot be split among the devices
