"""The clusters of this machine: processes that outlive their driver, a queue in files, and slots in this process."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.launch.debug import DebugCluster
from llama_c4.launch.local import LocalCluster, _Queue, visible_gpus
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import SlotPlace, planned_slots, read_record
from llama_c4.launch.stages import Cluster
from tests.control_groups import show_groups
from tests.launch.slots import GO, HALF, STEPS, rows
from tests.launch.stages import kinds, run, stage_of, states, wait_until

ROOT = Path(__file__).resolve().parents[2]
CLUSTERS = [DebugCluster, LocalCluster]
NOBODY = 65534


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs find the calls of these tests."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """A folder of stages whose processes are ended with the test."""
    place = tmp_path / "jobs of ä sweep"
    place.mkdir()
    yield place
    for record in place.rglob("slots/*.lock"):
        slot = SlotPlace(place, record.parents[1].name, int(record.stem))
        found = read_record(slot)
        if found is not None and found.state == "running" and found.pid not in (None, os.getpid()):
            try:
                os.kill(int(found.pid or 0), signal.SIGKILL)
            except ProcessLookupError:
                continue


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_every_slot_runs_once_and_the_same_command_runs_nothing_again(cluster: type[Cluster], folder: Path) -> None:
    stages = [stage_of("a", 3, "note", slots=2)]
    assert run(cluster(), folder, stages) == {"a": ["succeeded"] * 3}
    assert run(cluster(), folder, stages) == {"a": ["succeeded"] * 3}
    assert [rows(folder, "a", slot) for slot in range(3)] == [["done"]] * 3
    assert len(read_manifest(folder)) == 1


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_a_stage_waits_for_the_end_or_the_success_of_another(cluster: type[Cluster], folder: Path) -> None:
    stages = [
        stage_of("runs", 2, "one_fails", slots=2),
        stage_of("selects", 1, "note", after=("runs",)),
        stage_of("needs", 2, "note", after=("runs",), condition="succeeded"),
        stage_of("last", 1, "note", after=("needs",), condition="succeeded"),
    ]
    first = run(cluster(), folder, stages)
    assert first == {
        "runs": ["succeeded", "failed"],
        "selects": ["succeeded"],
        "needs": ["cancelled"] * 2,
        "last": ["cancelled"],
    }
    reasons = {s.stage: s.reason for s in cluster().statuses(folder, stages)}
    assert reasons["runs"] == "the disk is full" and reasons["needs"] == "runs did not succeed: slot 1 failed"
    again = run(cluster(), folder, stages)  # what failed and what hung on it runs again, and nothing else
    assert kinds(again) == {"succeeded"}
    assert len(rows(folder, "runs", 0)) == 1 and len(rows(folder, "selects", 0)) == 1


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_a_recipe_that_diverged_is_done(cluster: type[Cluster], folder: Path) -> None:
    stages = [stage_of("a", 2, "one_diverges", slots=2)]
    assert run(cluster(), folder, stages) == run(cluster(), folder, stages) == {"a": ["succeeded", "diverged"]}
    assert len(rows(folder, "a", 1)) == 1


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_slots_beyond_the_plan_are_skipped(cluster: type[Cluster], folder: Path) -> None:
    plan = SlotPlace(folder, "a", 0).plan
    plan.parent.mkdir(parents=True)
    plan.write_text(json.dumps({"runs": [{}]}))
    assert planned_slots(SlotPlace(folder, "a", 0)) == 1
    assert run(cluster(), folder, [stage_of("a", 2, "note")]) == {"a": ["succeeded", "skipped"]}
    assert rows(folder, "a", 1) == []


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_what_is_cancelled_does_not_start_until_it_is_submitted_again(cluster: type[Cluster], folder: Path) -> None:
    stages = [stage_of("a", 2, "note")]
    cluster().submit(folder, stages)
    cluster().cancel(folder, stages)
    cluster().wait(folder, stages)
    assert states(cluster(), folder, stages) == {"a": ["cancelled"] * 2} and rows(folder, "a", 0) == []
    assert run(cluster(), folder, stages) == {"a": ["succeeded"] * 2}


def test_the_job_of_a_colleague_is_seen_running(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stages, cluster = [stage_of("a", 1, "note")], LocalCluster()
    run(cluster, folder, stages)
    lock = SlotPlace(folder, "a", 0).lock
    with lock.open("wb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        lock.chmod(0o444)
        folder.chmod(0o755)
        monkeypatch.chdir(folder)  # from which another user finds the files, whatever the folders above it allow
        own = os.geteuid()
        if own == 0:  # who may write to any file
            try:
                os.seteuid(NOBODY)
            except OSError:
                pytest.skip("needs another user, and this container has root alone")
        try:
            assert states(cluster, Path(), stages) == {"a": ["running"]}
        finally:
            os.seteuid(own)


@pytest.mark.parametrize("choice", ["tell", "refuse"])
def test_other_code_than_at_the_submission_is_told_or_refused(
    choice: str, folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stages, cluster = [stage_of("a", 1, "note", code_change=choice)], DebugCluster()
    cluster.submit(folder, stages)
    monkeypatch.setattr("llama_c4.launch.job.source_sha256", lambda: "0" * 64)
    cluster.wait(folder, stages)
    (status,) = cluster.statuses(folder, stages)
    assert status.state == ("succeeded" if choice == "tell" else "failed")
    told = capsys.readouterr()
    assert "is not the one that" in told.out + told.err


def test_no_more_jobs_than_places_and_a_device_each(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,7")
    stages = [stage_of("a", 4, "overlaps"), stage_of("b", 2, "environment")]
    assert kinds(run(LocalCluster(), folder, stages)) == {"succeeded"}
    spans = [[float(row) for row in rows(folder, "a", slot)] for slot in range(4)]
    assert max(sum(begin <= moment < end for begin, end in spans) for moment, _ in spans) == 2
    found = [json.loads(rows(folder, "b", slot)[0]) for slot in range(2)]
    assert {one["CUDA_VISIBLE_DEVICES"] for one in found} == {"5", "7"}


def test_devices_are_dealt_out_in_groups_where_a_job_takes_several(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3,4")
    queue = _Queue(folder, [stage_of("a", 4, "note", gpus=2, environment={"any": {"X": 1}})])
    found = [queue._environment(stage_of("a", 4, "note", gpus=2), place)["CUDA_VISIBLE_DEVICES"] for place in (0, 1)]
    assert found == ["0,1", "2,3"]


def test_jobs_share_the_cores_that_the_container_has(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_groups(tmp_path, monkeypatch, {"cgroup2/cpu.max": "400000 100000"})
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(8))
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    stage = stage_of("a", 4, "note", slots=2)
    assert _Queue(folder, [stage])._environment(stage, 0)["OMP_NUM_THREADS"] == "2"


@pytest.mark.parametrize(
    ("chosen", "gpus"), [("-1", []), ("NoDevFiles", []), ("", []), ("2, -1, 0", ["2"]), ("GPU-8a,3", ["GPU-8a", "3"])]
)
def test_devices_end_at_the_first_that_is_none_as_cuda_reads_them(
    chosen: str, gpus: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", chosen)
    assert visible_gpus() == gpus


DRIVE = """
import sys
from pathlib import Path
from llama_c4.launch.local import LocalCluster, _Queue
from tests.launch.stages import stage_of
stages = [stage_of("a", 3, "steps", slots=2)]
LocalCluster().submit(Path(sys.argv[1]), stages)
LocalCluster().wait(Path(sys.argv[1]), stages)
"""


def test_jobs_survive_their_driver_and_the_same_command_goes_on(folder: Path) -> None:
    driver = subprocess.Popen([sys.executable, "-c", DRIVE, str(folder)], cwd=ROOT)
    wait_until(lambda: len(rows(folder, "a", 0)) == len(rows(folder, "a", 1)) == HALF)
    driver.kill()
    driver.wait()
    stages = [stage_of("a", 3, "steps", slots=2)]
    assert states(LocalCluster(), folder, stages) == {"a": ["running", "running", "pending"]}
    second = subprocess.Popen([sys.executable, "-c", DRIVE, str(folder)], cwd=ROOT)  # two drivers at a time
    (folder / GO).touch()
    assert run(LocalCluster(), folder, stages) == {"a": ["succeeded"] * 3}
    assert second.wait(240) == 0
    assert [rows(folder, "a", slot) for slot in range(3)] == [[str(i) for i in range(STEPS)]] * 3
    assert [s.starts for s in LocalCluster().statuses(folder, stages)] == [1] * 3


def test_a_job_that_ends_right_after_the_look_for_free_places_makes_place_for_the_next(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = subprocess.Popen([sys.executable, "-c", DRIVE, str(folder)], cwd=ROOT)
    wait_until(lambda: len(rows(folder, "a", 0)) == len(rows(folder, "a", 1)) == HALF)
    driver.kill()
    driver.wait()
    stages, start_what_can = [stage_of("a", 3, "steps", slots=2)], _Queue.start_what_can

    def and_both_end(queue: _Queue) -> None:
        start_what_can(queue)
        (folder / GO).touch()
        wait_until(lambda: states(LocalCluster(), folder, stages)["a"][:2] == ["succeeded"] * 2)

    monkeypatch.setattr(_Queue, "start_what_can", and_both_end)
    assert run(LocalCluster(), folder, stages) == {"a": ["succeeded"] * 3}


def test_a_killed_job_has_failed_and_a_stopped_one_goes_on_with_the_next_command(folder: Path) -> None:
    stages = [stage_of("killed", 1, "stands_still", slots=2), stage_of("stopped", 1, "steps")]
    stages.append(stage_of("last", 1, "note", after=("stopped",)))
    driver = LocalCluster()
    driver.submit(folder, stages)
    driver.leave(folder)
    wait_until(lambda: rows(folder, "killed", 0) and len(rows(folder, "stopped", 0)) == HALF)
    pids = {s.stage: int(s.job or 0) for s in driver.statuses(folder, stages) if s.job}
    os.kill(pids["killed"], signal.SIGKILL)
    os.kill(pids["stopped"], signal.SIGTERM)
    driver.wait(folder, stages)
    assert states(driver, folder, stages) == {"killed": ["failed"], "stopped": ["stopped"], "last": ["pending"]}
    again = stages[1:]
    assert run(driver, folder, again) == {"stopped": ["succeeded"], "last": ["succeeded"]}
    assert rows(folder, "stopped", 0) == [str(i) for i in range(STEPS)]


def test_a_job_that_was_stopped_and_submitted_again_has_not_failed_before_it_began(folder: Path) -> None:
    stages, cluster = [stage_of("a", 1, "steps")], LocalCluster()
    cluster.submit(folder, stages)
    queue = _Queue(folder, stages)
    queue.start_what_can()
    wait_until(lambda: len(rows(folder, "a", 0)) == HALF)
    os.kill(int(cluster.statuses(folder, stages)[0].job or 0), signal.SIGTERM)
    wait_until(lambda: not queue._starting())
    cluster.submit(folder, stages)  # by another process, before this one has seen the end of its own
    queue.start_what_can()
    cluster.wait(folder, stages)
    assert states(cluster, folder, stages) == {"a": ["succeeded"]}


def test_a_running_job_that_is_cancelled_saves_and_is_cancelled(folder: Path) -> None:
    stages, cluster = [stage_of("a", 2, "steps", slots=1)], LocalCluster()
    cluster.submit(folder, stages)
    cluster.leave(folder)
    wait_until(lambda: len(rows(folder, "a", 0)) == HALF)
    cluster.cancel(folder, stages)
    cluster.wait(folder, stages)
    assert states(cluster, folder, stages) == {"a": ["cancelled"] * 2}
    assert len(rows(folder, "a", 0)) == HALF and rows(folder, "a", 1) == []


def test_cancelling_from_another_host_is_rejected_and_changes_nothing(folder: Path) -> None:
    stages, cluster, host = [stage_of("a", 2, "steps", slots=1)], LocalCluster(), socket.gethostname()
    cluster.submit(folder, stages)
    cluster.leave(folder)
    wait_until(lambda: len(rows(folder, "a", 0)) == HALF)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ConfigError, match=host):
        patch.setattr(socket, "gethostname", lambda: "another-node")
        cluster.cancel(folder, stages)
    assert states(cluster, folder, stages) == {"a": ["running", "pending"]}
    cluster.cancel(folder, stages)


def test_a_process_that_cannot_begin_is_started_once(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python, starts = tmp_path / "python", tmp_path / "starts"
    python.write_text(f"#!/bin/sh\necho start >> {starts}\nexit 1\n")
    python.chmod(0o755)
    monkeypatch.setattr("llama_c4.launch.local.sys.executable", str(python))
    stages = [stage_of("a", 1, "note")]
    assert run(LocalCluster(), folder, stages) == {"a": ["failed"]} and starts.read_text() == "start\n"
    (status,) = LocalCluster().statuses(folder, stages)
    assert "exit code 1 before it began" in status.reason
