"""Stages for tests, and waiting for what they do."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from llama_c4.launch.settings.resources import read_resources
from llama_c4.launch.stages import Cluster, Condition, Stage
from tests.launch.slots import PREFIX


def stage_of(
    name: str,
    num_slots: int,
    call: str,
    *,
    after: tuple[str, ...] = (),
    condition: Condition = "ended",
    **resources: Any,
) -> Stage:
    """A stage whose slots call a function of `tests.launch.slots`."""
    launch = read_resources("slurm", resources, key="test")
    return Stage(
        name=name, num_slots=num_slots, call=f"{PREFIX}:{call}", after=after, condition=condition, resources=launch
    )


def states(cluster: Cluster, folder: Path, stages: Sequence[Stage]) -> dict[str, list[str]]:
    """Stage → states of its slots."""
    found: dict[str, list[str]] = {}
    for status in cluster.statuses(folder, stages):
        found.setdefault(status.stage, []).append(status.state)
    return found


def run(cluster: Cluster, folder: Path, stages: Sequence[Stage]) -> dict[str, list[str]]:
    """The same command once: submit, wait, and how all ended."""
    cluster.submit(folder, stages)
    cluster.wait(folder, stages)
    return states(cluster, folder, stages)


def wait_until(condition: Callable[[], object], seconds: float = 240) -> None:
    """Until something has happened; it is an error if it does not."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "it did not happen"
        time.sleep(0.2)


def kinds(found: dict[str, list[str]]) -> set[str]:
    """The states that occur."""
    return {state for of_stage in found.values() for state in of_stage}
