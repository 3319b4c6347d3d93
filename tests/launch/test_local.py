"""The `local` and `debug` launchers: the file-based queue, and processes that outlive their driver."""

import fcntl
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from llama_c4.commands.status_progress import read_progress
from llama_c4.config.errors import ConfigError
from llama_c4.launch.debug import DebugCluster
from llama_c4.launch.job import begin
from llama_c4.launch.job_arrays import Cluster, JobStatus
from llama_c4.launch.local import LocalCluster, _Queue, list_visible_gpus
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import JobPaths, count_planned_jobs, read_record
from llama_c4.runtime.process_state import override_environment
from tests.checkout import ROOT
from tests.control_groups import show_groups
from tests.file_systems import use_node_local_flock
from tests.launch.job_arrays import kinds, make_array, run, states, wait_until
from tests.launch.slots import GO, HALF, STEPS, rows

CLUSTERS = [DebugCluster, LocalCluster]
NOBODY = 65534


@pytest.fixture(autouse=True)
def _importable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let jobs import the test job functions."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """A job folder whose remaining processes are killed after the test."""
    path = tmp_path / "jobs of ä sweep"
    path.mkdir()
    yield path
    for lock in path.rglob("slots/*.lock"):
        paths = JobPaths(path, lock.parents[1].name, int(lock.stem))
        record = read_record(paths)
        if record is not None and record.state == "running" and record.pid not in (None, os.getpid()):
            try:
                os.kill(int(record.pid or 0), signal.SIGKILL)
            except ProcessLookupError:
                continue


@pytest.mark.slow
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_every_job_runs_once_even_if_the_command_is_repeated(cluster: type[Cluster], folder: Path) -> None:
    arrays = [make_array("a", 3, "note", slots=2)]
    assert run(cluster(), folder, arrays) == {"a": ["succeeded"] * 3}
    assert run(cluster(), folder, arrays) == {"a": ["succeeded"] * 3}
    assert [rows(folder, "a", index) for index in range(3)] == [["done"]] * 3
    assert len(read_manifest(folder)) == 1


@pytest.mark.parametrize("is_on_another_node", [False, True])
def test_a_job_in_this_process_is_reported_as_running(
    is_on_another_node: bool, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_on_another_node:
        use_node_local_flock(monkeypatch)
    assert run(DebugCluster(), folder, [make_array("a", 1, "reads_status")]) == {"a": ["succeeded"]}
    assert rows(folder, "a", 0) == ["running"]


@pytest.mark.slow
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_a_stage_waits_for_the_end_or_the_success_of_another(cluster: type[Cluster], folder: Path) -> None:
    arrays = [
        make_array("runs", 2, "one_fails", slots=2),
        make_array("selects", 1, "note", after=("runs",)),
        make_array("needs", 2, "note", after=("runs",), condition="succeeded"),
        make_array("last", 1, "note", after=("needs",), condition="succeeded"),
    ]
    first = run(cluster(), folder, arrays)
    assert first == {
        "runs": ["succeeded", "failed"],
        "selects": ["succeeded"],
        "needs": ["cancelled"] * 2,
        "last": ["cancelled"],
    }
    reasons = {s.array_name: s.reason for s in cluster().read_statuses(folder, arrays)}
    assert reasons["runs"].startswith(f"the disk is full [on {socket.gethostname()}")
    assert re.match("runs .*job 1 failed", reasons["needs"])
    again = run(cluster(), folder, arrays)  # reruns only the failed job and its dependents
    assert kinds(again) == {"succeeded"}
    assert len(rows(folder, "runs", 0)) == 1 and len(rows(folder, "selects", 0)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_a_diverged_job_is_not_rerun(cluster: type[Cluster], folder: Path) -> None:
    arrays = [make_array("a", 2, "one_diverges", slots=2)]
    assert run(cluster(), folder, arrays) == run(cluster(), folder, arrays) == {"a": ["succeeded", "diverged"]}
    assert len(rows(folder, "a", 1)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_slots_beyond_the_plan_are_skipped(cluster: type[Cluster], folder: Path) -> None:
    plan = JobPaths(folder, "a", 0).plan
    plan.parent.mkdir(parents=True)
    plan.write_text(json.dumps({"runs": [{}]}))
    assert count_planned_jobs(JobPaths(folder, "a", 0)) == 1
    assert run(cluster(), folder, [make_array("a", 2, "note")]) == {"a": ["succeeded", "skipped"]}
    assert rows(folder, "a", 1) == []


@pytest.mark.slow
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_cancelled_jobs_do_not_start_until_resubmitted(cluster: type[Cluster], folder: Path) -> None:
    arrays = [make_array("a", 2, "note")]
    cluster().submit(folder, arrays)
    cluster().cancel(folder, arrays)
    cluster().wait(folder, arrays)
    assert states(cluster(), folder, arrays) == {"a": ["cancelled"] * 2} and rows(folder, "a", 0) == []
    assert run(cluster(), folder, arrays) == {"a": ["succeeded"] * 2}


@pytest.mark.slow
def test_a_job_of_another_user_is_seen_as_running(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arrays, cluster = [make_array("a", 1, "note")], LocalCluster()
    run(cluster, folder, arrays)
    lock = JobPaths(folder, "a", 0).lock
    with lock.open("wb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        lock.chmod(0o444)
        folder.chmod(0o755)
        monkeypatch.chdir(folder)  # another user may lack access to the parent folders
        uid = os.geteuid()
        if uid == 0:  # root can write to any file
            try:
                os.seteuid(NOBODY)
            except OSError:
                pytest.skip("needs another user, but this container has only root")
        try:
            assert states(cluster, Path(), arrays) == {"a": ["running"]}
        finally:
            os.seteuid(uid)


@pytest.mark.parametrize("choice", ["tell", "refuse"])
def test_a_code_change_after_submission_is_logged_or_rejected(
    choice: str, folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arrays, cluster = [make_array("a", 1, "note", code_change=choice)], DebugCluster()
    cluster.submit(folder, arrays)
    monkeypatch.setattr("llama_c4.launch.job.compute_source_sha256", lambda: "0" * 64)
    cluster.wait(folder, arrays)
    (status,) = cluster.read_statuses(folder, arrays)
    assert status.state == ("succeeded" if choice == "tell" else "failed")
    captured = capsys.readouterr()
    assert "code has changed" in (captured.out if choice == "tell" else captured.err)


@pytest.mark.slow
def test_concurrent_jobs_are_limited_to_one_per_gpu(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,7")
    arrays = [make_array("a", 4, "overlaps"), make_array("b", 2, "environment")]
    assert kinds(run(LocalCluster(), folder, arrays)) == {"succeeded"}
    spans = [[float(row) for row in rows(folder, "a", index)] for index in range(4)]
    assert max(sum(begin <= moment < end for begin, end in spans) for moment, _ in spans) == 2
    environments = [json.loads(rows(folder, "b", index)[0]) for index in range(2)]
    assert {environment["CUDA_VISIBLE_DEVICES"] for environment in environments} == {"5", "7"}


def test_a_killed_job_names_its_node_and_gpu(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arrays = [make_array("a", 1, "note")]
    LocalCluster().submit(folder, arrays)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,7")
    with override_environment(_Queue(folder, arrays)._build_environment(arrays[0], 1)):
        begin(folder, "a", 0, job=None, device=1)  # without the job's lock, as if its process had died
    (status,) = LocalCluster().read_statuses(folder, arrays)
    assert status.state == "failed" and status.reason.endswith(f"[on {socket.gethostname()}, GPU 7]")
    assert status.reason in read_progress(folder).format_tasks(["failed"])


def test_multi_gpu_jobs_get_disjoint_groups_of_gpus(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3,4")
    queue = _Queue(folder, [make_array("a", 4, "note", gpus=2, environment={"any": {"X": 1}})])
    devices = [
        queue._build_environment(make_array("a", 4, "note", gpus=2), index)["CUDA_VISIBLE_DEVICES"] for index in (0, 1)
    ]
    assert devices == ["0,1", "2,3"]
    assert queue._build_environment(make_array("a", 4, "note", gpus=2), 0)["LLAMA_C4_JOB_GPUS"] == "2"


def test_jobs_share_the_cpu_quota_of_the_container(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    show_groups(tmp_path, monkeypatch, {"cgroup2/cpu.max": "400000 100000"})
    monkeypatch.setattr(os, "process_cpu_count", lambda: 8)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    array = make_array("a", 4, "note", slots=2)
    assert _Queue(folder, [array])._build_environment(array, 0)["OMP_NUM_THREADS"] == "2"


@pytest.mark.parametrize(
    ("chosen", "gpus"), [("-1", []), ("NoDevFiles", []), ("", []), ("2, -1, 0", ["2"]), ("GPU-8a,3", ["GPU-8a", "3"])]
)
def test_the_gpu_list_ends_at_the_first_invalid_entry_as_in_cuda(
    chosen: str, gpus: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", chosen)
    assert list_visible_gpus() == gpus


DRIVE = """
import sys
from pathlib import Path
from llama_c4.launch.local import LocalCluster, _Queue
from tests.launch.job_arrays import make_array
stages = [make_array("a", 3, "steps", slots=2)]
LocalCluster().submit(Path(sys.argv[1]), stages)
LocalCluster().wait(Path(sys.argv[1]), stages)
"""


@pytest.mark.slow
def test_jobs_survive_their_driver_and_the_next_command_resumes(folder: Path) -> None:
    driver = subprocess.Popen([sys.executable, "-c", DRIVE, str(folder)], cwd=ROOT)
    wait_until(lambda: len(rows(folder, "a", 0)) == len(rows(folder, "a", 1)) == HALF)
    driver.kill()
    driver.wait()
    arrays = [make_array("a", 3, "steps", slots=2)]
    assert states(LocalCluster(), folder, arrays) == {"a": ["running", "running", "pending"]}
    second = subprocess.Popen([sys.executable, "-c", DRIVE, str(folder)], cwd=ROOT)  # two drivers at a time
    (folder / GO).touch()
    assert run(LocalCluster(), folder, arrays) == {"a": ["succeeded"] * 3}
    assert second.wait(240) == 0
    assert [rows(folder, "a", index) for index in range(3)] == [[str(i) for i in range(STEPS)]] * 3
    assert [s.attempts for s in LocalCluster().read_statuses(folder, arrays)] == [1] * 3


@pytest.mark.slow
def test_a_job_that_ends_right_after_scheduling_frees_its_device(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = subprocess.Popen([sys.executable, "-c", DRIVE, str(folder)], cwd=ROOT)
    wait_until(lambda: len(rows(folder, "a", 0)) == len(rows(folder, "a", 1)) == HALF)
    driver.kill()
    driver.wait()
    arrays, start_ready_jobs = [make_array("a", 3, "steps", slots=2)], _Queue.start_ready_jobs

    def start_then_finish_both(queue: _Queue) -> list[JobStatus]:
        statuses = start_ready_jobs(queue)
        (folder / GO).touch()
        wait_until(lambda: states(LocalCluster(), folder, arrays)["a"][:2] == ["succeeded"] * 2)
        return statuses

    monkeypatch.setattr(_Queue, "start_ready_jobs", start_then_finish_both)
    assert run(LocalCluster(), folder, arrays) == {"a": ["succeeded"] * 3}


@pytest.mark.slow
def test_a_killed_job_fails_and_a_stopped_job_resumes_with_the_next_command(folder: Path) -> None:
    arrays = [make_array("killed", 1, "hangs", slots=2), make_array("stopped", 1, "steps")]
    arrays.append(make_array("last", 1, "note", after=("stopped",)))
    driver = LocalCluster()
    driver.submit(folder, arrays)
    driver.detach(folder)
    wait_until(lambda: rows(folder, "killed", 0) and len(rows(folder, "stopped", 0)) == HALF)
    pids = {s.array_name: int(s.job or 0) for s in driver.read_statuses(folder, arrays) if s.job}
    os.kill(pids["killed"], signal.SIGKILL)
    os.kill(pids["stopped"], signal.SIGTERM)
    driver.wait(folder, arrays)
    assert states(driver, folder, arrays) == {"killed": ["failed"], "stopped": ["stopped"], "last": ["pending"]}
    again = arrays[1:]
    assert run(driver, folder, again) == {"stopped": ["succeeded"], "last": ["succeeded"]}
    assert rows(folder, "stopped", 0) == [str(i) for i in range(STEPS)]


@pytest.mark.slow
def test_a_stopped_and_resubmitted_job_is_not_mistaken_for_a_startup_failure(folder: Path) -> None:
    arrays, cluster = [make_array("a", 1, "steps")], LocalCluster()
    cluster.submit(folder, arrays)
    queue = _Queue(folder, arrays)
    queue.start_ready_jobs()
    wait_until(lambda: len(rows(folder, "a", 0)) == HALF)
    os.kill(int(cluster.read_statuses(folder, arrays)[0].job or 0), signal.SIGTERM)
    wait_until(queue.has_exited_child)
    cluster.submit(folder, arrays)  # as if by another process, before this driver has reaped its child
    queue.start_ready_jobs()
    cluster.wait(folder, arrays)
    assert states(cluster, folder, arrays) == {"a": ["succeeded"]}


@pytest.mark.slow
def test_cancelling_a_running_job_lets_it_save(folder: Path) -> None:
    arrays, cluster = [make_array("a", 2, "steps", slots=1)], LocalCluster()
    cluster.submit(folder, arrays)
    cluster.detach(folder)
    wait_until(lambda: len(rows(folder, "a", 0)) == HALF)
    cluster.cancel(folder, arrays)
    cluster.wait(folder, arrays)
    assert states(cluster, folder, arrays) == {"a": ["cancelled"] * 2}
    assert len(rows(folder, "a", 0)) == HALF and rows(folder, "a", 1) == []


@pytest.mark.slow
def test_cancelling_from_another_host_is_rejected_and_changes_nothing(folder: Path) -> None:
    arrays, cluster, host = [make_array("a", 2, "steps", slots=1)], LocalCluster(), socket.gethostname()
    cluster.submit(folder, arrays)
    cluster.detach(folder)
    wait_until(lambda: len(rows(folder, "a", 0)) == HALF)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(ConfigError, match=host):
        patch.setattr(socket, "gethostname", lambda: "another-node")
        cluster.cancel(folder, arrays)
    assert states(cluster, folder, arrays) == {"a": ["running", "pending"]}
    cluster.cancel(folder, arrays)


@pytest.mark.slow
def test_a_process_that_fails_at_startup_is_not_restarted(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python, starts = tmp_path / "python", tmp_path / "starts"
    python.write_text(f"#!/bin/sh\necho start >> {starts}\nexit 1\n")
    python.chmod(0o755)
    monkeypatch.setattr("llama_c4.launch.local.sys.executable", str(python))
    arrays = [make_array("a", 1, "note")]
    assert run(LocalCluster(), folder, arrays) == {"a": ["failed"]} and starts.read_text() == "start\n"
    (status,) = LocalCluster().read_statuses(folder, arrays)
    assert re.search(r"code 1 .*startup", status.reason)
