"""A real SLURM: what is in the queue, what its accounts say, and what happens when something dies."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.compose import compose_config, load_config, to_yaml
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import SlotPlace
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.stages import SlotStatus, Stage
from llama_c4.run.train import run_training
from tests.end_to_end.conftest import ROOT, micro_overrides
from tests.end_to_end.runs import assert_same, final_parts, records
from tests.launch.slots import GO, HALF, STEPS, rows
from tests.launch.slurm.cluster import TestCluster
from tests.launch.slurm.configuration import ANOTHER, CLUSTER, CPUS
from tests.launch.stages import kinds, run, stage_of, states, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900)]

WHOLE = [str(step) for step in range(STEPS)]


def statuses(cluster: SlurmCluster, folder: Path, stages: list[Stage]) -> dict[tuple[str, int], SlotStatus]:
    return {(s.stage, s.slot): s for s in cluster.statuses(folder, stages)}


def accounts(slurm: TestCluster, folder: Path) -> dict[str, str]:
    """Job → state and exit code in the accounts, of all jobs of a folder; they come a moment late."""
    jobs = ",".join(s.job for s in read_manifest(folder) if s.job)

    def listed() -> dict[str, str]:
        text = slurm.run("sacct", "-nPX", "--format=JobID,State,ExitCode", f"--jobs={jobs}").stdout
        return dict(line.split("|", 1) for line in text.splitlines())

    wait_until(lambda: not {"RUNNING", "PENDING"} & {line.split("|")[0] for line in listed().values()})
    return listed()


# --- a sweep ----------------------------------------------------------------------------------------------------------


def sweep(cache: Path, runs: Path, *more: str) -> subprocess.CompletedProcess[str]:
    words = [o for o in micro_overrides(cache, runs) if not o.startswith("run.name=")]
    launch = ["hydra/launcher=slurm", "launch.partition=main", "launch.cpus=1", "launch.parallel=2"]
    command = [sys.executable, "train.py", "-m", *launch, *words, *more]
    return subprocess.run(command, capture_output=True, text=True, timeout=600)


def test_a_sweep_of_three_runs_two_at_a_time_names_the_diverged_one_and_runs_nothing_twice(
    slurm: TestCluster, micro_cache: Path, tmp_path: Path
) -> None:
    grid = ["optim.lr=1e-3,1e30,2e-3", "optim.grad_clip=null", "run.name='r${optim.lr}'"]
    still = ["lr_schedule=constant", "lr_schedule.warmup_steps=0"]
    done = sweep(micro_cache, tmp_path, *grid, *still)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "1 of 3 jobs failed" in done.stderr and "job 1 (optim.lr=1e+30): " in done.stderr
    assert "diverged: the gradient norm of update 2 is not finite" in done.stderr
    (folder,) = (tmp_path / "sweeps").iterdir()
    (submission,) = read_manifest(folder)
    assert accounts(slurm, folder) == {
        f"{submission.job}_{task}": "FAILED|1:0" if task == 1 else "COMPLETED|0:0" for task in range(3)
    }
    assert "--array=0-2%2" in (folder / "jobs" / f"{submission.job}_submission.sh").read_text()
    places = sorted(place for place in tmp_path.iterdir() if place != folder.parent)
    assert len(places) == 3 and all(len((p / "lineage.jsonl").read_text().splitlines()) == 1 for p in places)

    again = sweep(micro_cache, tmp_path, *grid, *still)
    assert again.returncode == 1 and "1 of 3 jobs failed" in again.stderr and len(read_manifest(folder)) == 1


def test_runs_that_are_interrupted_in_any_way_go_on_without_a_gap_or_a_doubled_row(
    slurm: TestCluster, cluster: SlurmCluster, micro_cache: Path, tmp_path: Path
) -> None:
    """Each of two is preempted in the midst of an update, one with grace and one without, then loses its node."""
    ways = ("low", "lowhard")
    words = [*micro_overrides(micro_cache, tmp_path / "runs"), "training.rescue.every_minutes=0", "logging.log_every=1"]
    for name in (*ways, "alone"):
        (tmp_path / f"{name}.yaml").write_text(to_yaml(compose_config([*words, f"run.name={name}"])))
    stages = [stage_of(name, 1, "trains", partition=name, cpus=CPUS) for name in ways]
    cluster.submit(tmp_path, stages)
    wait_until(lambda: all(rows(tmp_path, name, 0) == ["waits"] for name in ways))
    slurm.preempt()
    wait_until(lambda: all(rows(tmp_path, name, 0) == ["waits"] * 2 for name in ways))
    slurm.lose(*slurm.nodes)
    cluster.wait(tmp_path, stages)
    assert states(cluster, tmp_path, stages) == {name: ["succeeded"] for name in ways}
    assert [s.starts for s in cluster.statuses(tmp_path, stages)] == [3] * 2
    assert set(accounts(slurm, tmp_path).values()) == {"COMPLETED|0:0"}

    assert run_training(load_config(tmp_path / "alone.yaml")) == 0
    alone = tmp_path / "runs" / "alone"
    for place in (tmp_path / "runs" / name for name in ways):
        assert records(place) == records(alone) and len((place / "lineage.jsonl").read_text().splitlines()) == 3
        assert_same(final_parts(place), final_parts(alone))


# --- ends that are not the good one -----------------------------------------------------------------------------------


def test_a_failed_run_is_failed_in_the_accounts_and_what_needs_it_is_cancelled(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    stages = [
        stage_of("runs", 2, "one_fails"),
        stage_of("selects", 1, "note", after=("runs",)),
        stage_of("needs", 2, "note", after=("runs",), condition="succeeded"),
        stage_of("last", 1, "note", after=("needs",), condition="succeeded"),
    ]
    found = run(cluster, tmp_path, stages)
    assert found == {
        "runs": ["succeeded", "failed"],
        "selects": ["succeeded"],
        "needs": ["cancelled"] * 2,
        "last": ["cancelled"],
    }
    assert sorted(accounts(slurm, tmp_path).values())[-1] == "FAILED|1:0"
    assert statuses(cluster, tmp_path, stages)["runs", 1].reason == "the disk is full"
    again = run(cluster, tmp_path, stages)  # what failed and what hung on it, and nothing else
    assert kinds(again) == {"succeeded"}
    assert len(rows(tmp_path, "runs", 0)) == 1 and len(rows(tmp_path, "selects", 0)) == 1


def test_cancelled_and_killed_jobs_are_that_and_the_same_command_runs_them_again(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    stages = [stage_of("a", 2, "steps"), stage_of("killed", 1, "steps")]
    keys = [("a", 0), ("a", 1), ("killed", 0)]
    cluster.submit(tmp_path, stages)
    wait_until(lambda: all(len(rows(tmp_path, *key)) == HALF for key in keys))
    found = statuses(cluster, tmp_path, stages)
    slurm.run("scancel", found["a", 1].job or "")
    os.kill(json.loads(SlotPlace(tmp_path, "killed", 0).record.read_text())["pid"], signal.SIGKILL)
    wait_until(lambda: statuses(cluster, tmp_path, stages)["a", 1].state == "cancelled")
    (tmp_path / GO).touch()
    cluster.wait(tmp_path, stages)
    assert states(cluster, tmp_path, stages) == {"a": ["succeeded", "cancelled"], "killed": ["failed"]}
    assert "FAILED" in statuses(cluster, tmp_path, stages)["killed", 0].reason
    ends = accounts(slurm, tmp_path)
    assert ends[found["a", 1].job or ""].startswith("CANCELLED") and ends[found["killed", 0].job or ""] == "FAILED|9:0"

    assert run(cluster, tmp_path, stages) == {"a": ["succeeded"] * 2, "killed": ["succeeded"]}
    assert [rows(tmp_path, *key) for key in keys] == [WHOLE] * 3 and len(read_manifest(tmp_path)) == 4


def test_cancel_ends_what_runs_and_what_waits(cluster: SlurmCluster, tmp_path: Path) -> None:
    stages = [stage_of("a", 2, "steps", parallel=1), stage_of("b", 1, "note", after=("a",))]
    cluster.submit(tmp_path, stages)
    wait_until(lambda: len(rows(tmp_path, "a", 0)) == HALF)
    cluster.cancel(tmp_path, stages)
    cluster.wait(tmp_path, stages)
    assert states(cluster, tmp_path, stages) == {"a": ["cancelled"] * 2, "b": ["cancelled"]}
    assert len(rows(tmp_path, "a", 0)) == HALF and rows(tmp_path, "a", 1) == rows(tmp_path, "b", 0) == []


def test_a_job_that_was_started_too_often_fails(slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path) -> None:
    stages = [stage_of("a", 1, "steps", restarts=0)]
    cluster.submit(tmp_path, stages)
    wait_until(lambda: len(rows(tmp_path, "a", 0)) == HALF)
    slurm.run("scancel", "--signal=USR2", read_manifest(tmp_path)[0].job or "")
    cluster.wait(tmp_path, stages)
    (status,) = cluster.statuses(tmp_path, stages)
    assert status.state == "failed" and "hydra.launcher.restarts" in status.reason
    assert list(accounts(slurm, tmp_path).values()) == ["FAILED|75:0"]


SLOW_PYTHON = """#!/bin/bash
touch {folder}/begun
until [ -e {folder}/told ]; do sleep 0.05; done
exec {python} "$@"
"""


def test_a_signal_that_comes_before_python_listens_does_not_end_the_job(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    python = tmp_path / "python"
    python.write_text(SLOW_PYTHON.format(folder=tmp_path, python=sys.executable))
    python.chmod(0o755)
    stages = [stage_of("a", 1, "note", python=str(python))]
    cluster.submit(tmp_path, stages)
    wait_until((tmp_path / "begun").exists)
    slurm.run("scancel", "--signal=USR2", read_manifest(tmp_path)[0].job or "")
    (tmp_path / "told").touch()
    cluster.wait(tmp_path, stages)
    assert states(cluster, tmp_path, stages) == {"a": ["succeeded"]} and rows(tmp_path, "a", 0) == ["done"]


def test_what_a_job_printed_that_died_before_it_began_is_found(cluster: SlurmCluster, tmp_path: Path) -> None:
    setup = ["echo no module >&2; exit 3"]
    stages = [stage_of("a", 1, "note", setup=setup), stage_of("b", 2, "note", setup=setup)]
    assert run(cluster, tmp_path, stages) == {"a": ["failed"], "b": ["failed"] * 2}
    consoles = [Path(status.reason.partition("; see ")[2]) for status in cluster.statuses(tmp_path, stages)]
    assert [console.read_text() for console in consoles] == ["no module\n"] * 3


def test_what_the_cluster_would_refuse_or_never_start_is_told_and_nothing_is_submitted(
    slurm: TestCluster, cluster: SlurmCluster
) -> None:
    slurm.run("scontrol", "create", "partitionname=short", "nodes=ALL", "maxtime=5", "state=up")
    wishes: dict[str, dict[str, Any]] = {
        "no such partition": {"partition": "nope"},
        "too many cores": {"cpus": 64},
        "too long": {"partition": "short", "time": "10"},
        "fine": {"partition": "short", "time": "5"},
    }
    found = cluster.refusals([stage_of(name, 1, "note", **wish) for name, wish in wishes.items()])
    slurm.run("scontrol", "delete", "partitionname=short")
    assert [line.partition(": ")[0] for line in found] == list(wishes)[:3]
    assert "nvalid partition" in found[0] and "not available" in found[1] and "short allows 00:05:00" in found[2]


# --- submitting -------------------------------------------------------------------------------------------------------

SUBMIT = """
import os, sys
from pathlib import Path
from llama_c4.launch import scheduler, slurm, submitit_adapter
from tests.launch.stages import stage_of

def die(*_, **__):
    os._exit(9)

def after(function):
    def both(*words, **more):
        function(*words, **more)
        die()
    return both

point, folder = sys.argv[1], Path(sys.argv[2])
stages = [stage_of("a", 2, "note"), stage_of("b", 1, "note", after=("a",))]
if point == "before sbatch":
    submitit_adapter.submit_held = die
elif point == "sbatch":
    submitit_adapter.submit_held = after(submitit_adapter.submit_held)
elif point == "release":
    scheduler.release = after(scheduler.release)
elif point == "second stage":
    released = []
    was = scheduler.release
    scheduler.release = lambda *job: die() if released else (released.append(job), was(*job))
slurm.SlurmCluster().submit(folder, stages)
"""
POINTS = ("before sbatch", "sbatch", "release", "second stage")


def test_a_submitter_that_dies_anywhere_submits_every_slot_once(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    stages = [stage_of("a", 2, "note"), stage_of("b", 1, "note", after=("a",))]
    folders = {point: tmp_path / point for point in POINTS}
    for folder in folders.values():
        folder.mkdir()
    first = [subprocess.Popen([sys.executable, "-c", SUBMIT, point, str(f)], cwd=ROOT) for point, f in folders.items()]
    assert [process.wait(240) for process in first] == [9] * 4
    for folder in folders.values():
        cluster.submit(folder, stages)
        cluster.submit(folder, stages)
    for folder in folders.values():
        cluster.wait(folder, stages)
        assert states(cluster, folder, stages) == {"a": ["succeeded"] * 2, "b": ["succeeded"]}
        assert [rows(folder, *key) for key in (("a", 0), ("a", 1), ("b", 0))] == [["done"]] * 3
    names = [s.name for folder in folders.values() for s in read_manifest(folder)]
    wait_until(lambda: not [row for row in scheduler.queue(names) if row.is_live])  # nothing is left over


def partition(slurm: TestCluster, folder: Path, number: int) -> str:
    job = read_manifest(folder)[number].job or ""
    return slurm.run("scontrol", "--oneliner", "show", "job", job).stdout.partition(" Partition=")[2].split()[0]


def test_defaults_for_sbatch_hold_below_what_is_typed_and_filters_of_squeue_hide_no_job(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stages = [stage_of("default", 1, "steps"), stage_of("typed", 1, "steps", partition="main")]
    for name, value in {"SBATCH_PARTITION": "low", "SBATCH_WAIT": "1", "SQUEUE_PARTITION": "lowhard"}.items():
        monkeypatch.setenv(name, value)
    cluster.submit(tmp_path, stages)
    cluster.submit(tmp_path, stages)
    assert len(read_manifest(tmp_path)) == 2
    assert [partition(slurm, tmp_path, number) for number in range(2)] == ["low", "main"]


def test_jobs_on_another_cluster_of_the_site_are_released_seen_and_cancelled_there(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slurm.start_another()
    stages = [stage_of("a", 2, "note"), stage_of("b", 1, "note", after=("a",))]
    monkeypatch.setenv("SLURM_CLUSTERS", f"{ANOTHER},{CLUSTER}")
    cluster.submit(tmp_path, stages)
    monkeypatch.delenv("SLURM_CLUSTERS")
    cluster.submit(tmp_path, stages)
    names = [submission.name for submission in read_manifest(tmp_path)]
    there = scheduler.queue(names, ANOTHER)
    assert len(names) == 2 and len(there) == 3 and not any(row.is_held for row in there)
    assert scheduler.queue(names) == [] and kinds(states(cluster, tmp_path, stages)) == {"pending"}
    cluster.cancel(tmp_path, stages)
    assert not any(row.is_live for row in scheduler.queue(names, ANOTHER))
    assert kinds(states(cluster, tmp_path, stages)) == {"cancelled"}


def test_jobs_submitted_from_a_job_run_and_have_nothing_of_its_environment(
    cluster: SlurmCluster, tmp_path: Path
) -> None:
    outer, inner = [stage_of("outer", 1, "submits", cpus=1, mem="300M")], [stage_of("inner", 2, "note")]
    assert run(cluster, tmp_path, outer) == {"outer": ["succeeded"]}
    cluster.wait(tmp_path / "inner", inner)
    assert states(cluster, tmp_path / "inner", inner) == {"inner": ["succeeded"] * 2}


def test_a_job_has_its_cores_devices_and_variables_and_a_console_file(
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
    stages = [stage_of("a", 2, "environment", **options)]
    assert run(cluster, folder, stages) == {"a": ["succeeded"] * 2}
    found = [json.loads(rows(folder, "a", slot)[0]) for slot in range(2)]
    wanted = {"OMP_NUM_THREADS": "3", "FROM_SETUP": "it's 1", "EVERYWHERE": "2", "cwd": str(ROOT)}
    assert [{key: one[key] for key in wanted} for one in found] == [wanted] * 2
    assert len({one["CUDA_VISIBLE_DEVICES"] for one in found}) == 2
    assert not any("TORCHINDUCTOR_CACHE_DIR" in one for one in found)  # it was another process's
    log = SlotPlace(folder, "a", 1).log.read_text()
    assert "--- a 1, start 1, job " in log and "to the console\n" in log and "and its errors\n" in log
