"""`export` of a folder of runs names `--as dataset`."""

import shlex
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.storage.checkpoint.paths import SEARCH_FILE
from tests.fake_runs import write_run


@pytest.fixture(autouse=True)
def _workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_sweep_gets_a_command_that_exports_it(capsys):
    write_run(Path("sweep"), "a")
    assert main(["export", "sweep", "--to", "out"]) == 2
    command = capsys.readouterr().err.rpartition("llama-c4 ")[2]
    assert shlex.split(command) == ["export", "sweep", "--as", "dataset", "--to", "out"]
    assert main(shlex.split(command)) == 0


def test_study_gets_the_command_for_its_new_seeds(capsys):
    Path("study/stages").mkdir(parents=True)
    Path("study", SEARCH_FILE).touch()
    assert main(["export", "study", "--to", "out"]) == 2
    assert "export study/confirm --as dataset --to out" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("path", ["empty", "run"])
def test_other_folders_get_no_such_command(capsys, path):
    Path("empty").mkdir()
    write_run(Path(), "run", updates=10, state="interrupted")
    assert main(["export", path, "--to", "out"]) == 2
    assert "--as dataset" not in capsys.readouterr().err
