"""After an edit of llama_c4 itself, a study restarts only the arms that the command names."""

import json
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.config.identity import run_folder
from llama_c4.launch.debug import DebugCluster
from llama_c4.run import reuse_warnings
from llama_c4.runtime.user_code.snapshot import LLAMA_KEY, ORIGINAL_LLAMA
from llama_c4.storage import package_edits
from tests.launch.campaign.saved_folder import SavedFolder
from tests.package_state import format_diff, set_package
from tests.tuning.study_folder import read_rows

pytestmark = pytest.mark.slow
RESTART = "run.code_change=restart"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    return SavedFolder(tmp_path_factory.mktemp("restart"))


@pytest.fixture
def study(lab, saved, monkeypatch):
    """A finished study of AdamW and SGD, whose runs record the package."""

    def train(*arguments):
        exit_code = lab.train(*arguments)
        folder = run_folder(lab.trained[-1])
        (folder / "environment.json").write_text(json.dumps({"modules_hash": package_edits.hash_package()}))
        package_edits.record_package_diff(folder)
        return exit_code

    def start(parent):
        monkeypatch.chdir(parent)
        assert lab.start("optim=adamw,sgd", "--no-speedup") == 0
        return parent

    monkeypatch.setattr("llama_c4.tuning.jobs.train_slot", train)
    monkeypatch.setattr(reuse_warnings, "_logged_warnings", set())
    set_package(monkeypatch, "original", "")
    monkeypatch.chdir(saved.restore(start))
    return lab


def test_named_arm_restarts_after_its_cost_is_printed(study, monkeypatch, capsys):
    set_package(monkeypatch, "edited", format_diff("edit"))
    study.best_rates["sgd"] = 0.005
    assert study.grow("optim=adamw,sgd") == []
    assert RESTART in capsys.readouterr().err
    assert study.grow(RESTART) == []
    assert "keeps: adamw, sgd" in capsys.readouterr().out
    assert study.grow("optim=sgd", RESTART, "--dry-run") == []
    assert not list(Path("study").glob("*/*/*.old-1"))

    capsys.readouterr()
    assert {config.optim.name for config in study.grow("optim=sgd", RESTART)} == {"sgd"}
    output = capsys.readouterr().out
    positions = [output.index(text) for text in ("restarts: sgd,", "keeps: adamw.", "cost: ", "moved the run")]
    assert positions == sorted(positions)
    assert [row["settings"]["optim.lr"] for row in read_rows()] == [0.01, 0.005]
    assert {config.optim.name for config in study.grow("optim=adamw,sgd", RESTART)} == {"adamw"}


def test_arm_that_mixes_edits_is_named_with_the_command_that_restarts_it(study, monkeypatch, capsys):
    set_package(monkeypatch, "edited", format_diff("edit"))
    study.grow("optim=sgd", RESTART)
    assert "different uncommitted" not in "".join(capsys.readouterr())
    study.grow("runtime.seed=1,2,3")
    output = capsys.readouterr()
    pattern = r"the runs of (\w+) (.*) from different uncommitted.*`llama-c4 tune (.*)`"
    ((*before, command),) = re.findall(pattern, output.err)
    assert before == ["adamw", "would come"]
    assert re.findall(pattern, output.out) == [("adamw", "come", command)]

    assert {config.optim.name for config in study.grow(*shlex.split(command), folder=None)} == {"adamw"}
    assert "different uncommitted" not in "".join(capsys.readouterr())


@pytest.mark.release
def test_another_commit_restarts_nothing_and_gives_one_warning(study, monkeypatch, capsys):
    set_package(monkeypatch, "upgraded", "")
    capsys.readouterr()
    assert study.grow("optim=adamw,sgd", RESTART) == []
    (warning,) = capsys.readouterr().err.splitlines()
    assert "llama_c4 itself" in warning


@pytest.mark.release
@pytest.mark.parametrize("edited", ["package", "model"])
def test_edited_clone_is_not_offered_the_baseline_of_the_original(study, monkeypatch, capsys, edited):
    def is_offered():
        assert study.start("optim=adamw,muon", "--dry-run", folder="new") == 0
        return "study has already tuned this baseline" in capsys.readouterr().err

    assert is_offered()
    if edited == "package":
        set_package(monkeypatch, "edited", format_diff("edit"))
    else:
        llama = replace(ORIGINAL_LLAMA, files={"llama_c4/model/llama.py": "edited"})
        monkeypatch.setattr("llama_c4.run.code_changes.take_run_snapshots", lambda config: {LLAMA_KEY: llama})
    assert not is_offered()


def test_restart_is_rejected_while_jobs_are_active(study, monkeypatch, capsys):
    set_package(monkeypatch, "edited", format_diff("edit"))
    monkeypatch.setattr(DebugCluster, "find_active", lambda *_: [0])
    assert study.tune("optim=sgd", RESTART) == 2
    assert "llama-c4 cancel" in capsys.readouterr().err and not list(Path("study").glob("*/*/*.old-1"))
