"""Hydra and launcher settings never cost a run and are never dropped silently."""

from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.launch.sweep import read_sweep


@pytest.fixture(autouse=True)
def _working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("conf").mkdir()


def write_config(name, text):
    path = Path("conf", f"{name}.yaml")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def test_chdir_in_a_config_file_keeps_the_runs_of_a_sweep(micro, capsys):
    write_config("experiment/lab", "hydra: {job: {chdir: true}}")
    overrides = [*micro, "run.output_dir=relative", "run.name=null", "optim.lr=1e-3,2e-3"]
    assert main(["train", "-m", "--config-dir=conf", "experiment=lab", *overrides]) == 0
    assert len(list(Path("relative").glob("*/result.json"))) == 2
    assert "hydra.job.chdir=true" in capsys.readouterr().err


@pytest.mark.parametrize("launcher", ["slurm", "local", "basic"])
@pytest.mark.parametrize(
    ("setting", "hint"),
    [("timeout_min=720", "launch.time=720"), ("mem_gb=32", "launch.mem=32G"), ("exclude=node1", "docs/sweeps.md")],
)
def test_launcher_overrides_are_rejected_with_their_equivalent(launcher, setting, hint):
    with pytest.raises(ConfigError, match=f"hydra.launcher.{setting}.*{hint}"):
        read_sweep([f"hydra/launcher={launcher}", f"+hydra.launcher.{setting}"])


def test_launcher_settings_in_a_file_are_rejected_by_sweeps_and_campaigns(capsys):
    write_config("experiment/lab", "defaults: [override /hydra/launcher: slurm]\nhydra: {launcher: {partition: gpu}}")
    write_config("study", "name: s\nseeds: [1]\noverrides: [experiment=lab]\nstages: {a: {axes: {optim.lr: [0.1]}}}")
    for command in (["train", "-m", "experiment=lab"], ["campaign", "study", "--on", "slurm", "--dry-run"]):
        assert main([*command, "--config-dir=conf"]) == 2
        assert "launch.partition=gpu" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["hydra/launcher/slurm", "launch/slurm"])
def test_a_hidden_launcher_file_is_rejected_only_if_its_launcher_is_selected(name):
    write_config(name, "partition: gpu")
    assert read_sweep(["--config-dir=conf"]).launcher == "basic"
    with pytest.raises(ConfigError, match=name):
        read_sweep(["--config-dir=conf", "hydra/launcher=slurm"])


@pytest.mark.parametrize("prefix", ["", "+"])
@pytest.mark.parametrize("launcher", ["slurm", "local"])
def test_the_submitit_names_select_the_launchers(prefix, launcher):
    assert read_sweep([f"{prefix}hydra/launcher=submitit_{launcher}"]).launcher == launcher


@pytest.mark.parametrize(("processes", "warns"), [(1, True), (4, False)])
def test_idle_gpus_cause_a_warning(processes, warns, capsys):
    read_sweep(["hydra/launcher=slurm", "launch.gpus=4", f"runtime.processes={processes}"])
    assert ("runtime.processes=4" in capsys.readouterr().err) == warns
