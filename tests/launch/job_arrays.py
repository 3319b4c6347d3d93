"""Helpers that build job arrays, run them and wait for their effects."""

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from llama_c4.launch.job_arrays import Cluster, Condition, JobArray
from llama_c4.launch.settings.resources import read_resources
from tests.launch.slots import PREFIX


def make_array(
    name: str,
    num_jobs: int,
    call: str,
    *,
    after: tuple[str, ...] = (),
    condition: Condition = "ended",
    **resources: Any,
) -> JobArray:
    """Build an array whose jobs call a function of `tests.launch.slots`."""
    launch = read_resources("slurm", resources, key="test")
    return JobArray(
        name=name, num_jobs=num_jobs, call=f"{PREFIX}:{call}", after=after, condition=condition, resources=launch
    )


def states(cluster: Cluster, folder: Path, arrays: Sequence[JobArray]) -> dict[str, list[str]]:
    """Return array name → states of its jobs."""
    by_array: dict[str, list[str]] = {}
    for status in cluster.read_statuses(folder, arrays):
        by_array.setdefault(status.array_name, []).append(status.state)
    return by_array


def run(cluster: Cluster, folder: Path, arrays: Sequence[JobArray]) -> dict[str, list[str]]:
    """Submit the arrays, wait for them and return their final states, as one command would."""
    cluster.submit(folder, arrays)
    cluster.wait(folder, arrays)
    return states(cluster, folder, arrays)


def wait_until(condition: Callable[[], object], seconds: float = 240) -> None:
    """Poll until a condition is true, and fail after `seconds`."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.2)


def kinds(by_array: dict[str, list[str]]) -> set[str]:
    """Return the set of states that occur."""
    return {state for array_states in by_array.values() for state in array_states}
