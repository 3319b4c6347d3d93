"""Jobs with one rank on each of two nodes of a real SLURM."""

import json
import re
import sys
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.launch.job_arrays import TERMINAL_STATES
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import JobPaths, make_folders
from llama_c4.launch.slurm.cluster import SlurmCluster
from tests.launch.job_arrays import make_array, states, wait_until
from tests.launch.slots import PREFIX, rows
from tests.launch.slurm.cluster import TestCluster
from tests.micro_run import micro_overrides
from tests.storage.metrics.wandb.server import WandbServer

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900)]


def read_exits(slurm: TestCluster, folder: Path) -> list[str]:
    """Wait until all ranks of a folder's jobs have exited, and return each job's `STATE|EXIT_CODE`, sorted."""
    jobs = [str(submission.job) for submission in read_manifest(folder)]
    wait_until(lambda: not set(jobs) & set(slurm.run("squeue", "--noheader", "--format=%F").stdout.split()))
    details = "".join(slurm.run("scontrol", "--oneliner", "show", "job", job).stdout for job in jobs)
    return sorted(map("|".join, re.findall(r"JobState=(\w+) .* ExitCode=(\S+)", details)))


@pytest.mark.release
def test_a_preempted_two_node_job_ends_like_an_uninterrupted_srun(
    slurm: TestCluster, cluster: SlurmCluster, micro_cache: Path, tmp_path: Path
) -> None:
    def build_overrides(name: str) -> list[str]:
        callback = f"+callbacks.pause._target_={PREFIX}.AwaitPreemption"
        return [*micro_overrides(micro_cache, tmp_path / name), callback, "runtime.precision=float64"]

    settings = ["nodes=2", "gpus_per_node=1", "partition=low", "detach=true"]
    launcher = ["hydra/launcher=submitit_slurm", *(f"hydra.launcher.{setting}" for setting in settings)]
    assert main(["train", "-m", *launcher, *build_overrides("job")]) == 0
    (folder,) = tmp_path.glob("job/sweeps/*")
    arrays = [read_manifest(folder)[0].array]
    wait_until(
        lambda: (tmp_path / "job/waits").exists() or cluster.read_statuses(folder, arrays)[0].state in TERMINAL_STATES
    )
    slurm.preempt()
    cluster.wait(folder, arrays)
    (status,) = cluster.read_statuses(folder, arrays)
    assert (status.state, status.attempts) == ("succeeded", 2), JobPaths(folder, status.array_name, 0).log.read_text()
    assert read_exits(slurm, folder) == ["COMPLETED|0:0"]

    command = [sys.executable, "train.py", *build_overrides("srun")]
    process = slurm.run("srun", "--nodes=2", "--ntasks=2", *command, seconds=600)
    assert process.returncode == 0, process.stderr

    run_dir, reference = tmp_path / "job/micro", tmp_path / "srun/micro"
    first, second = map(json.loads, (run_dir / "lineage.jsonl").read_text().splitlines())
    assert (first["update"], second["update"]) == (0, 2)
    for path in (run_dir, reference):
        assert json.loads((path / "environment.json").read_text())["processes"] == 2
    losses = [json.loads((path / "result.json").read_text())["loss"] for path in (run_dir, reference)]
    # The checkpoint sums the ranks' partial gradients, which changes the order of the additions in that update.
    assert losses[0] == pytest.approx(losses[1], rel=0, abs=1e-12)


@pytest.mark.release
def test_the_stop_button_of_wandb_ends_one_job_until_it_is_resumed(
    slurm: TestCluster, cluster: SlurmCluster, micro_cache: Path, tmp_path: Path, wandb_server: WandbServer
) -> None:
    def build_overrides(name: str) -> list[str]:
        batch = ["training.batch_tokens=32", "training.micro_batch_size=1", "training.total_tokens=4480"]
        return [*micro_overrides(micro_cache, tmp_path / name), "runtime.precision=float64", *batch]

    def wait_for_jobs() -> list[tuple[str, int]]:
        read_exits(slurm, folder)
        return [(status.state, status.attempts) for status in cluster.read_statuses(folder, arrays)]

    launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.nodes=2", "hydra.launcher.detach=true"]
    callback = "+callbacks.pause._target_=tests.storage.metrics.wandb.stop_button.AwaitStopButton"
    sweep = [callback, "logger=wandb", "run.name=null", "runtime.seed=1,2"]
    assert main(["train", "-m", *launcher, *build_overrides("job"), *sweep]) == 0
    (folder,) = tmp_path.glob("job/sweeps/*")
    arrays = [read_manifest(folder)[0].array]
    wait_until(lambda: len(list(tmp_path.glob("job/*/lineage.jsonl"))) == 2)
    (wandb_file,) = [path for path in tmp_path.glob("job/*/wandb.json") if load_config(path.parent).runtime.seed == 1]
    run_dir = wandb_file.parent
    wandb_server.stopped.add(json.loads(wandb_file.read_text())["id"])
    assert wait_for_jobs() == [("cancelled", 1), ("succeeded", 1)]
    assert "W&B" in json.loads((run_dir / "status.json").read_text())["message"]

    assert main(["resume", str(folder)]) == 0
    command = [sys.executable, "train.py", *build_overrides("srun"), "runtime.seed=1"]
    process = slurm.run("srun", "--nodes=2", "--ntasks=2", *command, seconds=600)
    assert process.returncode == 0, process.stderr
    assert wait_for_jobs() == [("succeeded", 2), ("succeeded", 1)]
    assert "warning: ignoring" in (run_dir / "run.log").read_text()
    _, second = map(json.loads, (run_dir / "lineage.jsonl").read_text().splitlines())
    assert second["update"] > 0
    losses = [json.loads((path / "result.json").read_text())["loss"] for path in (run_dir, tmp_path / "srun/micro")]
    assert losses[0] == pytest.approx(losses[1], rel=0, abs=1e-12)


def test_only_rank_zero_requeues_and_any_failed_rank_ends_the_job(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    arrays = [
        make_array("limit", 1, "rank_zero_saves_last", nodes=2, time="60", signal_seconds=600),
        make_array("fails", 2, "one_rank_fails", nodes=2),
        make_array("unplanned", 1, "hangs", nodes=2),
    ]
    make_folders(tmp_path, "unplanned")
    JobPaths(tmp_path, "unplanned", 0).plan.write_text('{"runs": []}')
    cluster.submit(tmp_path, arrays)
    wait_until(lambda: all(rows(tmp_path, f"limit-rank{rank}", 0) for rank in (0, 1)))
    slurm.run("scancel", "--signal=USR2", str(read_manifest(tmp_path)[0].job))  # as before the time limit
    cluster.wait(tmp_path, arrays)

    assert read_exits(slurm, tmp_path) == ["COMPLETED|0:0"] * 2 + ["FAILED|1:0"] * 2
    assert states(cluster, tmp_path, arrays) == {
        "limit": ["succeeded"],
        "fails": ["failed"] * 2,
        "unplanned": ["skipped"],
    }
    assert [status.attempts for status in cluster.read_statuses(tmp_path, arrays)] == [2, 1, 1, 1]
    assert [len(rows(tmp_path, f"limit-rank{rank}", 0)) for rank in (0, 1)] == [2, 2]
    log = JobPaths(tmp_path, "fails", 1).log.read_text()
    assert "rank 1 failed: the disk is full [on " in log
