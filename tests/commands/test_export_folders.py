"""`export` of a folder of runs names `--as dataset`."""

import shlex
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.storage.checkpoint.paths import SEARCH_FILE
from tests.fake_runs import write_run
from tests.micro_run import micro_overrides


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_sweep_gets_a_command_that_exports_it(capsys):
    write_run(Path("sweep"), "a")
    assert main(["export", "sweep", "--to", "out"]) == 2
    command = capsys.readouterr().err.rpartition("llama-c4 ")[2]
    assert shlex.split(command) == ["export", "sweep", "--as", "dataset", "--to", "out"]
    assert main(shlex.split(command)) == 0


def test_study_has_no_weights_to_export(capsys):
    Path("study/stages").mkdir(parents=True)
    Path("study", SEARCH_FILE).touch()
    Path("study/campaign.yaml").touch()
    assert main(["export", "study", "--as", "safetensors", "--to", "out"]) == 2
    assert "export study --as dataset --to out" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("path", ["empty", "run"])
def test_other_folders_get_no_such_command(capsys, path):
    Path("empty").mkdir()
    write_run(Path(), "run", updates=10, state="interrupted")
    assert main(["export", path, "--to", "out"]) == 2
    assert "--as dataset" not in capsys.readouterr().err


@pytest.mark.slow
def test_weights_of_the_only_exported_run_in_a_folder_are_exported(micro_cache, tmp_path):
    assert main(["train", *micro_overrides(micro_cache, tmp_path), "run.name=run"]) == 0
    assert main(["export", "run", "--as", "dataset", "--to", "published"]) == 0
    (config_file,) = Path("published").rglob("config.yaml")
    assert main(["export", str(config_file.parents[1]), "--as", "safetensors", "--to", "weights"]) == 0
    assert Path("weights/model.safetensors").is_file()
