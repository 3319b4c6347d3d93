"""Hydra and launcher settings never cost a run and are never dropped silently."""

from pathlib import Path

import pytest

from llama_c4.commands.main import main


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
