"""The local launcher's order of jobs, and its driver's sleep. Processes that never exit stand in for the jobs."""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.stored import to_yaml
from llama_c4.launch import local, queue_watch
from llama_c4.launch.job import begin
from llama_c4.launch.job_arrays import JobArray, JobStatus
from llama_c4.launch.job_order import JobRef
from llama_c4.launch.local import LocalCluster, _Queue
from llama_c4.launch.paths import JobPaths, plan_file, write_record
from llama_c4.run.compose import compose_config
from llama_c4.runtime.atomic_io import write_json
from llama_c4.runtime.folder_lock import FolderLock
from tests.launch.job_arrays import make_array, states


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The labels of the jobs that the driver has started, in order."""
    labels: list[str] = []

    def start(queue: _Queue, array: JobArray, index: int, device: int) -> None:
        labels.append(f"{array.name} {index}")
        process: Any = SimpleNamespace(poll=lambda: None)
        queue._children[array.name, index] = process, device

    monkeypatch.setattr(_Queue, "_start", start)
    return labels


def plan_runs(folder: Path, name: str, tokens_per_parameter: Sequence[int], after: dict[int, int]) -> None:
    """Write an array's plan, with one run per token budget. `after` maps a job to its predecessor."""
    config = compose_config([])
    runs: list[dict[str, Any]] = []
    for index, budget in enumerate(tokens_per_parameter):
        config_file = folder / f"{name}-{index}.yaml"
        config_file.write_text(to_yaml(apply_settings(config, {"training.tokens_per_parameter": budget})))
        runs.append({"config": config_file.name})
    for index, predecessor in after.items():
        runs[index]["after"] = JobRef(folder.resolve(), predecessor).to_json(folder)
    write_json(plan_file(folder, name), {"runs": runs})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slots", "expected"), [(4, ["search 0", "confirm 1", "confirm 3", "confirm 0"]), (1, ["confirm 0"])]
)
def test_awaited_and_then_long_runs_start_first_on_several_devices(
    slots: int, expected: list[str], started: list[str], tmp_path: Path
) -> None:
    arrays = [
        make_array("confirm", 4, "note", slots=slots),
        make_array("search", 1, "note"),
        make_array("next", 1, "note", after=("search",)),
        make_array("last", 1, "note", after=("search", "next")),
    ]
    LocalCluster().submit(tmp_path, arrays)
    plan_runs(tmp_path, "confirm", [2, 1, 8, 4], after={2: 1})
    plan_runs(tmp_path, "search", [1], after={})
    _Queue(tmp_path, arrays).start_ready_jobs()
    assert started == expected


def test_the_driver_reads_the_records_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arrays = [make_array("a", 2, "note"), make_array("b", 1, "note", after=("a",))]
    cluster = LocalCluster()
    cluster.submit(tmp_path, arrays)
    running = JobPaths(tmp_path, "a", 0)
    job_lock = FolderLock(running.lock.parent, running.lock.name)
    attempt = begin(tmp_path, "a", 0, job=None, device=0)
    write_record(running, replace(attempt.record, state="succeeded"))  # it counts as running until it has exited
    for records_folder in tmp_path.glob("stages/*/slots"):
        os.utime(records_folder, (0, 0))  # so that the next write differs, however coarse the clock is
    events = {
        10: lambda: cluster.withdraw(tmp_path, [JobPaths(tmp_path, "a", 1), JobPaths(tmp_path, "b", 0)]),
        20: job_lock.release,
    }
    num_polls = 0
    polls_with_a_read = []

    def sleep(seconds: float) -> None:
        nonlocal num_polls
        num_polls += 1
        assert num_polls <= max(events)
        if num_polls in events:
            events[num_polls]()

    def read_statuses(folder: Path, arrays: Sequence[JobArray]) -> list[JobStatus]:
        polls_with_a_read.append(num_polls)
        return original(folder, arrays)

    original = local.read_statuses
    monkeypatch.setattr(local, "read_statuses", read_statuses)
    monkeypatch.setattr(queue_watch, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: 0.0))
    cluster.wait(tmp_path, arrays)
    assert polls_with_a_read == [0, 10, 20]
    assert states(cluster, tmp_path, arrays) == {"a": ["succeeded", "skipped"], "b": ["skipped"]}
