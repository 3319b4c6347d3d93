"""Estimate how long the running and queued runs will train, from the speed of those that have started."""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from llama_c4.launch.tasks import ACTIVE_STATES, Task
from llama_c4.results.runs.run_summary import RunSummary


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
