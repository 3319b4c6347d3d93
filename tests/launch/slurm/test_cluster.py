"""Tests on a real SLURM: the queue, accounting, and recovery from failures."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.stored import load_config, to_yaml
from llama_c4.launch.job_arrays import JobArray, JobStatus
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import JobPaths
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.checkout import ROOT
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.launch.job_arrays import kinds, make_array, run, states, wait_until
from tests.launch.slots import GO, HALF, STEPS, rows
from tests.launch.slurm.cluster import TestCluster
from tests.launch.slurm.configuration import ANOTHER, CLUSTER, CPUS
from tests.launch.slurm.submissions import partition
from tests.micro_run import micro_overrides

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900)]

ALL_ROWS = [str(step) for step in range(STEPS)]


def statuses(cluster: SlurmCluster, folder: Path, arrays: list[JobArray]) -> dict[tuple[str, int], JobStatus]:
    return {(s.array_name, s.index): s for s in cluster.read_statuses(folder, arrays)}


def accounts(slurm: TestCluster, folder: Path) -> dict[str, str]:
    """Return job id → state and exit code in sacct for a folder's jobs, waiting until accounting has caught up."""
    jobs = ",".join(s.job for s in read_manifest(folder) if s.job)

    def listed() -> dict[str, str]:
        text = slurm.run("sacct", "-nPX", "--format=JobID,State,ExitCode", f"--jobs={jobs}").stdout
        return dict(line.split("|", 1) for line in text.splitlines())

    wait_until(lambda: not {"RUNNING", "PENDING"} & {line.split("|")[0] for line in listed().values()})
    return listed()


# --- a sweep ----------------------------------------------------------------------------------------------------------


def sweep(cache: Path, runs: Path, *extra: str) -> subprocess.CompletedProcess[str]:
    overrides = [o for o in micro_overrides(cache, runs) if not o.startswith("run.name=")]
    launch = [
        "hydra/launcher=slurm",
        "hydra.launcher.partition=main",
        "hydra.launcher.cpus=1",
        "hydra.launcher.parallel=2",
    ]
    command = [sys.executable, "train.py", "-m", *launch, *overrides, *extra]
    return subprocess.run(command, capture_output=True, text=True, timeout=600)


@pytest.mark.release
def test_a_throttled_sweep_reports_a_diverged_run_and_runs_nothing_twice(
    slurm: TestCluster, micro_cache: Path, tmp_path: Path
) -> None:
    grid = ["optim.lr=1e-3,1e30,2e-3", "optim.grad_clip=null", "run.name='r${optim.lr}'"]
    constant_lr = ["lr_schedule=constant", "lr_schedule.warmup_steps=0"]
    process = sweep(micro_cache, tmp_path, *grid, *constant_lr)
    assert process.returncode == 1, process.stdout + process.stderr
    assert "1 of 3 jobs failed" in process.stderr and "job 1 (optim.lr=1e+30): " in process.stderr
    assert "diverged: " in process.stderr and "gradient norm" in process.stderr and "update 2" in process.stderr
    (folder,) = (tmp_path / "sweeps").iterdir()
    (submission,) = read_manifest(folder)
    assert accounts(slurm, folder) == {
        f"{submission.job}_{task}": "FAILED|1:0" if task == 1 else "COMPLETED|0:0" for task in range(3)
    }
    assert "--array=0-2%2" in (folder / "jobs" / f"{submission.job}_submission.sh").read_text()
    run_folders = sorted(run_dir for run_dir in tmp_path.iterdir() if run_dir != folder.parent)
    assert len(run_folders) == 3 and all(len((p / "lineage.jsonl").read_text().splitlines()) == 1 for p in run_folders)

    again = sweep(micro_cache, tmp_path, *grid, *constant_lr)
    assert again.returncode == 1 and "1 of 3 jobs failed" in again.stderr and len(read_manifest(folder)) == 1


@pytest.mark.release
def test_interrupted_runs_resume_without_missing_or_duplicate_rows(
    slurm: TestCluster, cluster: SlurmCluster, micro_cache: Path, tmp_path: Path
) -> None:
    """Both runs are preempted mid-update, one with a grace period and one without, and then lose their nodes."""
    partitions = ("low", "lowhard")
    overrides = [
        *micro_overrides(micro_cache, tmp_path / "runs"),
        "training.rescue.every_minutes=0",
        "logging.log_every=1",
    ]
    for name in (*partitions, "alone"):
        (tmp_path / f"{name}.yaml").write_text(to_yaml(compose_config([*overrides, f"run.name={name}"])))
    arrays = [make_array(name, 1, "trains", partition=name, cpus=CPUS) for name in partitions]
    cluster.submit(tmp_path, arrays)
    wait_until(lambda: all(rows(tmp_path, name, 0) == ["waits"] for name in partitions))
    slurm.preempt()
    wait_until(lambda: all(rows(tmp_path, name, 0) == ["waits"] * 2 for name in partitions))
    slurm.lose(*slurm.nodes)
    cluster.wait(tmp_path, arrays)
    assert states(cluster, tmp_path, arrays) == {name: ["succeeded"] for name in partitions}
    assert [s.attempts for s in cluster.read_statuses(tmp_path, arrays)] == [3] * 2
    assert set(accounts(slurm, tmp_path).values()) == {"COMPLETED|0:0"}

    assert run_training(load_config(tmp_path / "alone.yaml")) == 0
    reference = tmp_path / "runs" / "alone"
    for run_dir in (tmp_path / "runs" / name for name in partitions):
        assert records(run_dir) == records(reference) and len((run_dir / "lineage.jsonl").read_text().splitlines()) == 3
        assert_same(final_parts(run_dir), final_parts(reference))


# --- failure and cancellation ----- -----------------------------------------------------------------------------------


def test_a_failed_job_shows_in_sacct_and_cancels_its_dependents(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    arrays = [
        make_array("runs", 2, "one_fails"),
        make_array("selects", 1, "note", after=("runs",)),
        make_array("needs", 2, "note", after=("runs",), condition="succeeded"),
        make_array("last", 1, "note", after=("needs",), condition="succeeded"),
    ]
    results = run(cluster, tmp_path, arrays)
    assert results == {
        "runs": ["succeeded", "failed"],
        "selects": ["succeeded"],
        "needs": ["cancelled"] * 2,
        "last": ["cancelled"],
    }
    assert sorted(accounts(slurm, tmp_path).values())[-1] == "FAILED|1:0"
    assert statuses(cluster, tmp_path, arrays)["runs", 1].reason.startswith("the disk is full [on ")
    again = run(cluster, tmp_path, arrays)  # reruns only the failed job and its dependents
    assert kinds(again) == {"succeeded"}
    assert len(rows(tmp_path, "runs", 0)) == 1 and len(rows(tmp_path, "selects", 0)) == 1


def test_cancelled_and_killed_jobs_are_reported_and_resubmitted(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    arrays = [make_array("a", 2, "steps"), make_array("killed", 1, "steps")]
    keys = [("a", 0), ("a", 1), ("killed", 0)]
    cluster.submit(tmp_path, arrays)
    wait_until(lambda: all(len(rows(tmp_path, *key)) == HALF for key in keys))
    results = statuses(cluster, tmp_path, arrays)
    slurm.run("scancel", results["a", 1].job or "")
    os.kill(json.loads(JobPaths(tmp_path, "killed", 0).record.read_text())["pid"], signal.SIGKILL)
    wait_until(lambda: statuses(cluster, tmp_path, arrays)["a", 1].state == "cancelled")
    (tmp_path / GO).touch()
    cluster.wait(tmp_path, arrays)
    assert states(cluster, tmp_path, arrays) == {"a": ["succeeded", "cancelled"], "killed": ["failed"]}
    reason = statuses(cluster, tmp_path, arrays)["killed", 0].reason
    assert "FAILED" in reason and "[on " in reason
    wait_until(lambda: {status.job for status in results.values()} <= accounts(slurm, tmp_path).keys())
    ends = accounts(slurm, tmp_path)
    assert (
        ends[results["a", 1].job or ""].startswith("CANCELLED") and ends[results["killed", 0].job or ""] == "FAILED|9:0"
    )

    assert run(cluster, tmp_path, arrays) == {"a": ["succeeded"] * 2, "killed": ["succeeded"]}
    assert [rows(tmp_path, *key) for key in keys] == [ALL_ROWS] * 3 and len(read_manifest(tmp_path)) == 4


def test_cancel_ends_running_and_pending_jobs(cluster: SlurmCluster, tmp_path: Path) -> None:
    arrays = [make_array("a", 2, "steps", parallel=1), make_array("b", 1, "note", after=("a",))]
    cluster.submit(tmp_path, arrays)
    wait_until(lambda: len(rows(tmp_path, "a", 0)) == HALF)
    cluster.cancel(tmp_path, arrays)
    cluster.wait(tmp_path, arrays)
    assert states(cluster, tmp_path, arrays) == {"a": ["cancelled"] * 2, "b": ["cancelled"]}
    assert len(rows(tmp_path, "a", 0)) == HALF and rows(tmp_path, "a", 1) == rows(tmp_path, "b", 0) == []


def test_a_job_fails_at_its_restart_limit(slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path) -> None:
    arrays = [make_array("a", 1, "steps", restarts=0)]
    cluster.submit(tmp_path, arrays)
    wait_until(lambda: len(rows(tmp_path, "a", 0)) == HALF)
    slurm.run("scancel", "--signal=USR2", read_manifest(tmp_path)[0].job or "")
    cluster.wait(tmp_path, arrays)
    (status,) = cluster.read_statuses(tmp_path, arrays)
    assert status.state == "failed" and "hydra.launcher.restarts" in status.reason
    assert list(accounts(slurm, tmp_path).values()) == ["FAILED|75:0"]


SLOW_PYTHON = """#!/bin/bash
touch {folder}/begun
until [ -e {folder}/told ]; do sleep 0.05; done
exec {python} "$@"
"""


def test_a_signal_before_python_starts_does_not_kill_the_job(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    python = tmp_path / "python"
    python.write_text(SLOW_PYTHON.format(folder=tmp_path, python=sys.executable))
    python.chmod(0o755)
    arrays = [make_array("a", 1, "note", python=str(python))]
    cluster.submit(tmp_path, arrays)
    wait_until((tmp_path / "begun").exists)
    slurm.run("scancel", "--signal=USR2", read_manifest(tmp_path)[0].job or "")
    (tmp_path / "told").touch()
    cluster.wait(tmp_path, arrays)
    assert states(cluster, tmp_path, arrays) == {"a": ["succeeded"]} and rows(tmp_path, "a", 0) == ["done"]


def test_the_output_of_a_job_that_died_in_setup_is_referenced(cluster: SlurmCluster, tmp_path: Path) -> None:
    setup = ["echo no module >&2; exit 3"]
    arrays = [make_array("a", 1, "note", setup=setup), make_array("b", 2, "note", setup=setup)]
    assert run(cluster, tmp_path, arrays) == {"a": ["failed"], "b": ["failed"] * 2}
    logs = [Path(status.reason.partition("; see ")[2]) for status in cluster.read_statuses(tmp_path, arrays)]
    assert [log.read_text() for log in logs] == ["no module\n"] * 3


def test_jobs_that_would_be_rejected_or_never_start_are_reported(slurm: TestCluster, cluster: SlurmCluster) -> None:
    slurm.run("scontrol", "create", "partitionname=short", "nodes=ALL", "maxtime=5", "state=up")
    requests: dict[str, dict[str, Any]] = {
        "no such partition": {"partition": "nope"},
        "too many cores": {"cpus": 64},
        "too long": {"partition": "short", "time": "10"},
        "fine": {"partition": "short", "time": "5"},
    }
    results = cluster.check_arrays([make_array(name, 1, "note", **request) for name, request in requests.items()])
    slurm.run("scontrol", "delete", "partitionname=short")
    assert [line.partition(": ")[0] for line in results] == list(requests)[:3]
    assert "nvalid partition" in results[0] and "not available" in results[1] and "short allows 00:05:00" in results[2]


# --- submitting -------------------------------------------------------------------------------------------------------

SUBMIT = """
import os, sys
from pathlib import Path
from llama_c4.launch.slurm import cluster, scheduler, submitit_adapter
from tests.launch.job_arrays import make_array

def die(*_, **__):
    os._exit(9)

def after(function):
    def both(*args, **kwargs):
        function(*args, **kwargs)
        die()
    return both

point, folder = sys.argv[1], Path(sys.argv[2])
stages = [make_array("a", 2, "note"), make_array("b", 1, "note", after=("a",))]
if point == "before sbatch":
    submitit_adapter.submit_held = die
elif point == "sbatch":
    submitit_adapter.submit_held = after(submitit_adapter.submit_held)
elif point == "release":
    scheduler.release = after(scheduler.release)
elif point == "second stage":
    released = []
    release = scheduler.release
    scheduler.release = lambda *job: die() if released else (released.append(job), release(*job))
cluster.SlurmCluster().submit(folder, stages)
"""
POINTS = ("before sbatch", "sbatch", "release", "second stage")


@pytest.mark.usefixtures("warm_jobs")
def test_every_job_is_submitted_once_wherever_the_submitter_dies(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    arrays = [make_array("a", 2, "note"), make_array("b", 1, "note", after=("a",))]
    folders = {point: tmp_path / point for point in POINTS}
    for folder in folders.values():
        folder.mkdir()
    first = [subprocess.Popen([sys.executable, "-c", SUBMIT, point, str(f)], cwd=ROOT) for point, f in folders.items()]
    assert [process.wait(240) for process in first] == [9] * 4
    for folder in folders.values():
        cluster.submit(folder, arrays)
        cluster.submit(folder, arrays)
    for folder in folders.values():
        cluster.wait(folder, arrays)
        assert states(cluster, folder, arrays) == {"a": ["succeeded"] * 2, "b": ["succeeded"]}
        assert [rows(folder, *key) for key in (("a", 0), ("a", 1), ("b", 0))] == [["done"]] * 3
    names = [s.name for folder in folders.values() for s in read_manifest(folder)]
    wait_until(lambda: not [row for row in scheduler.query_queue(names) if row.is_live])  # nothing is left over


def test_settings_override_sbatch_defaults_and_squeue_filters_hide_no_job(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrays = [make_array("default", 1, "steps"), make_array("typed", 1, "steps", partition="main")]
    for name, value in {"SBATCH_PARTITION": "low", "SBATCH_WAIT": "1", "SQUEUE_PARTITION": "lowhard"}.items():
        monkeypatch.setenv(name, value)
    cluster.submit(tmp_path, arrays)
    cluster.submit(tmp_path, arrays)
    assert len(read_manifest(tmp_path)) == 2
    assert [partition(slurm, tmp_path, number) for number in range(2)] == ["low", "main"]


def test_jobs_on_a_remote_cluster_are_released_listed_and_cancelled(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slurm.start_another()
    arrays = [make_array("a", 2, "note"), make_array("b", 1, "note", after=("a",))]
    monkeypatch.setenv("SLURM_CLUSTERS", f"{ANOTHER},{CLUSTER}")
    cluster.submit(tmp_path, arrays)
    monkeypatch.delenv("SLURM_CLUSTERS")
    cluster.submit(tmp_path, arrays)
    names = [submission.name for submission in read_manifest(tmp_path)]
    remote_jobs = scheduler.query_queue(names, ANOTHER)
    assert len(names) == 2 and len(remote_jobs) == 3 and not any(row.is_held for row in remote_jobs)
    assert scheduler.query_queue(names) == [] and kinds(states(cluster, tmp_path, arrays)) == {"pending"}
    cluster.cancel(tmp_path, arrays)
    assert not any(row.is_live for row in scheduler.query_queue(names, ANOTHER))
    assert kinds(states(cluster, tmp_path, arrays)) == {"cancelled"}


def test_jobs_submitted_from_a_job_do_not_inherit_its_allocation(cluster: SlurmCluster, tmp_path: Path) -> None:
    outer, inner = [make_array("outer", 1, "submits", cpus=1, mem="300M")], [make_array("inner", 2, "note")]
    assert run(cluster, tmp_path, outer) == {"outer": ["succeeded"]}
    cluster.wait(tmp_path / "inner", inner)
    assert states(cluster, tmp_path / "inner", inner) == {"inner": ["succeeded"] * 2}


def test_a_job_gets_its_cores_gpus_variables_and_log_file(
    cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS")
    folder = tmp_path / "a folder with spaces, and a comma"
    folder.mkdir()
    machine, other = os.uname().machine, "pdp11"
    options = {
        "cpus": 3,
        "gpus": 1,
        "mem": "512M",
        "time": "00:05:00",
        "setup": ["export FROM_SETUP=$HERE"],
        "environment": {machine: {"HERE": "it's 1"}, other: {"HERE": "no"}, "any": {"EVERYWHERE": 2}},
    }
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", f"{tempfile.gettempdir()}/of this process")
    arrays = [make_array("a", 2, "environment", **options)]
    assert run(cluster, folder, arrays) == {"a": ["succeeded"] * 2}
    results = [json.loads(rows(folder, "a", index)[0]) for index in range(2)]
    expected = {"OMP_NUM_THREADS": "3", "FROM_SETUP": "it's 1", "EVERYWHERE": "2", "cwd": str(ROOT)}
    assert [{key: environment[key] for key in expected} for environment in results] == [expected] * 2
    assert len({environment["CUDA_VISIBLE_DEVICES"] for environment in results}) == 2
    assert not any(
        "TORCHINDUCTOR_CACHE_DIR" in environment for environment in results
    )  # it belongs to the submitting process
    log = JobPaths(folder, "a", 1).log.read_text()
    assert "--- a 1, attempt 1, job " in log and "to stdout\n" in log and "to stderr\n" in log
