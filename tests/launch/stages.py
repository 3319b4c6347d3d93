"""Helpers that build test stages, run them and wait for their effects."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from llama_c4.launch.settings.resources import read_resources
from llama_c4.launch.stages import Cluster, Condition, Stage
from tests.launch.slots import PREFIX


def make_stage(
    name: str,
    num_slots: int,
    call: str,
    *,
    after: tuple[str, ...] = (),
    condition: Condition = "ended",
    **resources: Any,
) -> Stage:
    """Build a stage whose jobs call a function of `tests.launch.slots`."""
    launch = read_resources("slurm", resources, key="test")
    return Stage(
        name=name, num_slots=num_slots, call=f"{PREFIX}:{call}", after=after, condition=condition, resources=launch
    )


def states(cluster: Cluster, folder: Path, stages: Sequence[Stage]) -> dict[str, list[str]]:
    """Return stage name → states of its jobs."""
    by_stage: dict[str, list[str]] = {}
    for status in cluster.read_statuses(folder, stages):
        by_stage.setdefault(status.stage, []).append(status.state)
    return by_stage


def run(cluster: Cluster, folder: Path, stages: Sequence[Stage]) -> dict[str, list[str]]:
    """Submit the stages, wait for them and return their final states, as one command would."""
    cluster.submit(folder, stages)
    cluster.wait(folder, stages)
    return states(cluster, folder, stages)


def wait_until(condition: Callable[[], object], seconds: float = 240) -> None:
    """Poll until a condition is true, and fail after `seconds`."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.2)


def kinds(by_stage: dict[str, list[str]]) -> set[str]:
    """Return the set of states that occur."""
    return {state for stage_states in by_stage.values() for state in stage_states}
