"""The documented commands finish at toy size on a cluster with common site rules."""

import json
import os
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.yaml_io import read_tree
from llama_c4.launch.job_folder import find_job_folders
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import JobPaths, count_planned_jobs
from llama_c4.launch.slurm.job_states import query_queue
from scripts.rehearse_cluster import measure_queue_use, read_cluster_commands, read_command, rehearse, wait_for_jobs
from tests.launch.slurm.processes import poll
from tests.micro_run import DATA

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900), pytest.mark.usefixtures("warm_jobs")]

SUBMIT_LIMIT = 10
# The sizes keep their numbers of layers.
TOY = ["model.vocab_size=64", "model.context_length=16", "model.hidden_size=8", "model.num_heads=2"]
TOY += ["model.intermediate_size=8", *DATA, "training.total_tokens=256", "training.epoch_tokens=256"]
TOY += ["training.batch_tokens=128", "training.micro_batch_size=8", "evaluation.subset_blocks=2", "runtime=cpu"]


@pytest.fixture
def run_toy(slurm, micro_cache, tmp_path, monkeypatch):
    """Run a command at toy size, where `sbatch` fails inside jobs."""
    wrapper = tmp_path / "bin" / "sbatch"
    wrapper.parent.mkdir()
    wrapper.write_text(f'#!/bin/sh\n[ -z "$SLURM_JOB_ID" ] && exec {shutil.which("sbatch")} "$@"\nexit 1\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
    monkeypatch.setenv("SBATCH_PARTITION", "strict")
    monkeypatch.chdir(tmp_path)

    def run(arguments, *overrides):
        replacements = [*TOY, f"data.cache_dir={micro_cache}", *overrides]
        replaced_keys = {"runtime.precision", *(text.partition("=")[0] for text in replacements)}
        kept = [text for text in arguments if text.partition("=")[0] not in replaced_keys]
        assert main([*kept, *replacements]) == 0

    return run


@pytest.fixture
def submit(run_toy, tmp_path):
    """Submit the documented `train`, `campaign` or `tune` at toy size, and return its job folder."""

    def run(command, *overrides):
        run_toy(read_cluster_commands()[command], *overrides)
        return find_job_folders(tmp_path)[-1]

    return run


def count_runs(folder):
    return len(list(folder.glob("**/result.json")))


@pytest.mark.release
def test_the_sweep_finishes(slurm, submit):
    with slurm.limited(SUBMIT_LIMIT):
        submit("train")
    assert count_runs(Path("outputs")) == 6


def test_the_four_main_commands_of_the_readme_work_in_order(slurm, run_toy, submit, wandb_server):
    run_toy(read_command("README.md", "model=50m"))
    run_toy(read_command("README.md", " -m "))
    assert count_runs(Path("outputs")) == 1 + 6
    with slurm.limited(SUBMIT_LIMIT):
        folder = submit("campaign")
        wait_for_jobs(folder)
    assert count_runs(folder) == 12
    assert (folder / "report.html").exists()
    assert poll(60, lambda: measure_queue_use(folder).num_started == 12)
    assert measure_queue_use(folder).num_waits == 3

    run_toy(read_command("README.md", "logger=wandb"))
    assert count_runs(Path("outputs")) == 1 + 6 + 12 + 1
    assert list(wandb_server.exit_codes.values()) == [0]


@pytest.mark.release
def test_the_study_finishes_and_grows_without_an_idle_job(slurm, submit):
    search = ["runtime.seed=1,2", "optim.lr=0.01", "--search", "optim.lr=0.01:0.02", "--no-speedup"]
    with slurm.limited(SUBMIT_LIMIT):
        folder = submit("tune", *search)
        wait_for_jobs(folder)
        assert json.loads((folder / "comparison.json").read_text())["finished"]
        assert poll(60, lambda: measure_queue_use(folder).num_started == count_runs(folder))
        rounds = read_tree(folder / "cluster.json")["rounds"]
        search_rounds = [entry["name"] for entry in rounds if entry["role"] == "tuning"]
        num_training_rounds = sum(count_planned_jobs(JobPaths(folder, name, 0)) > 0 for name in search_rounds)
        assert num_training_rounds < len(search_rounds)
        assert measure_queue_use(folder).num_waits == num_training_rounds + 1  # and the last confirmation

        assert main(["tune", "--arm", "sgd=optim=sgd", "--folder", str(folder)]) == 0
        wait_for_jobs(folder)
    comparison = json.loads((folder / "comparison.json").read_text())
    assert comparison["finished"]
    assert len(comparison["results"]) == 9
    assert "sgd" in (folder / "report.html").read_text()
    assert poll(60, lambda: measure_queue_use(folder).num_started == count_runs(folder))


@pytest.mark.release
def test_the_rehearsal_runs_the_sweep_at_full_size(slurm, tmp_path, monkeypatch):
    monkeypatch.setenv("SBATCH_PARTITION", "strict")
    rehearse(read_cluster_commands()["train"], tmp_path / "train")
    assert count_runs(tmp_path) == 6


def test_status_explains_a_job_that_never_starts(submit, monkeypatch, capsys):
    monkeypatch.setenv("SBATCH_PARTITION", "gpuonly")
    folder = submit("train", "hydra.launcher.gres=null", "hydra.launcher.detach=true")
    assert poll(60, lambda: {row.reason for row in query_queue(read_manifest(folder))} == {"QOSMinGRES"})
    capsys.readouterr()
    assert main(["status", "outputs", "--watch"]) == 1
    output = capsys.readouterr().out
    assert "QOSMinGRES" in output
    assert "hydra.launcher.gres=gpu:1" in output
