"""After an edit of llama_c4 itself or of an observer, a study is refused until it restarts its arms."""

from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.identity import run_folder
from llama_c4.launch.debug import DebugCluster
from llama_c4.run import reuse_warnings
from llama_c4.run.code_changes import record_run_code
from llama_c4.runtime.user_code.snapshot import LLAMA_KEY, ORIGINAL_LLAMA
from tests.launch.campaign.saved_folder import SavedFolder
from tests.package_state import edit_package
from tests.tuning.study_folder import list_losses, read_rows
from tests.user_project import open_project

pytestmark = pytest.mark.slow
RESTART = "run.code_change=restart"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return SavedFolder(tmp_path_factory.mktemp("restart"))


@pytest.fixture
def recording_lab(lab, monkeypatch):
    """A `Lab` whose runs record their code."""

    def train(*arguments):
        exit_code = lab.train(*arguments)
        config = lab.trained[-1]
        record_run_code(config, run_folder(config), is_resumed=False)
        return exit_code

    monkeypatch.setattr("llama_c4.tuning.jobs.train_slot", train)
    monkeypatch.setattr(reuse_warnings, "_logged_warnings", set())
    return lab


@pytest.fixture
def study(recording_lab, saved, monkeypatch):
    """A finished study of AdamW and SGD, whose runs record the package."""

    def start(parent):
        monkeypatch.chdir(parent)
        assert recording_lab.start("optim=adamw,sgd", "--no-speedup") == 0
        return parent

    monkeypatch.chdir(saved.restore(start))
    return recording_lab


@pytest.mark.parametrize("fix", ["run.code_change=accept", RESTART])
def test_an_edit_of_an_observer_stops_a_study_until_a_printed_fix(recording_lab, tmp_path, capsys, fix):
    lab = recording_lab
    with open_project(tmp_path / "project") as project:
        project.write("marks.py", "class Mark:\n    def on_update_end(self, run):\n        run.log({'mark': 1})\n")
        assert lab.start("optim=adamw,sgd", "+callbacks.mark._target_=marks.Mark", "--no-speedup") == 0
        num_runs = len(lab.trained)
        losses = list_losses("study")
        project.edit("marks.py", "class Mark:", "class Mark:  # a comment")
        assert lab.grow() == []

        project.edit("marks.py", ": 1}", ": 20}")
        capsys.readouterr()
        assert lab.tune() == 2
        error = capsys.readouterr().err
        assert "marks.py" in error and fix in error
        assert main(["resume", "study"]) == 0
        assert main(["resume", "study", "--trust-code"]) == 0

        assert len(lab.grow(fix)) == (num_runs if fix == RESTART else 0)
        assert list_losses("study") == losses
        assert lab.grow() == []


def test_arms_restart_after_their_cost_is_printed(study, monkeypatch, capsys):
    edit_package(monkeypatch, "IDEA = 1")
    study.best_rates["sgd"] = 0.005
    assert study.tune("optim=adamw,sgd") == 2
    assert RESTART in capsys.readouterr().err
    assert study.grow(RESTART, "--dry-run") == []
    assert not list(Path("study").glob("*/*/*.old-1"))

    capsys.readouterr()
    assert {config.optim.name for config in study.grow(RESTART)} == {"adamw", "sgd"}
    output = capsys.readouterr().out
    positions = [output.index(text) for text in ("restarts: adamw, sgd,", "cost: ", "moved the run")]
    assert positions == sorted(positions)
    assert [row["settings"]["optim.lr"] for row in read_rows()] == [0.01, 0.005]
    assert study.grow("optim=adamw,sgd") == []


@pytest.mark.release
@pytest.mark.parametrize("edited", ["package", "model"])
def test_edited_clone_is_not_offered_the_baseline_of_the_original(study, monkeypatch, capsys, edited):
    def is_offered():
        assert study.start("optim=adamw,muon", "--dry-run", folder="new") == 0
        return "study has already tuned this baseline" in capsys.readouterr().err

    assert is_offered()
    if edited == "package":
        edit_package(monkeypatch, "IDEA = 1")
    else:
        llama = replace(ORIGINAL_LLAMA, files={"llama_c4/model/llama.py": "edited"})
        monkeypatch.setattr("llama_c4.run.code_changes.take_run_snapshots", lambda config: {LLAMA_KEY: llama})
    assert not is_offered()


def test_restart_is_rejected_while_jobs_are_active(study, monkeypatch, capsys):
    edit_package(monkeypatch, "IDEA = 1")
    monkeypatch.setattr(DebugCluster, "find_active", lambda *_: [0])
    assert study.tune("optim=sgd", RESTART) == 2
    assert "llama-c4 cancel" in capsys.readouterr().err and not list(Path("study").glob("*/*/*.old-1"))
