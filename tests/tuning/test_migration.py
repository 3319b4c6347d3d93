"""A study of version 0.9 opens, finishes and grows by that version's rule.

The archive holds what 0.9.0 wrote for `micro_study.tune` with `optim=adamw --search optim.lr=0.02:0.16`, up to its
first selection. The run folders are left out, and paths are replaced by placeholders.
"""

import tarfile
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.debug import DebugCluster
from llama_c4.launch.paths import make_folders
from llama_c4.storage.study_migration import read_baseline_arm
from tests.blank_figures import skip_figures
from tests.tuning.micro_study import read_arrays, read_losses, tune

pytestmark = pytest.mark.slow

# The runs that 0.9.0 trains with optim=adamw,muon, as FOLDER/IDENTITY.
FIRST_ROUND = {"runs/0aeb87be", "runs/1c8498a9", "runs/84bc127a"}
LATER_ADAMW = {"runs/bb23d2d8", "confirm/96307d2f", "confirm/89b4b6a2", "confirm/7585c6f3", "confirm/0063424f"}
MUON = {"runs/457ea6c5", "runs/cb8fef0d", "runs/0404e7db", "runs/a6ec3839", "confirm/0090308c", "confirm/ea92e3b7"}
LONG = {"long/57e18adc", "long/a96c9a40"}


@pytest.fixture
def folder(micro_cache, tmp_path):
    with tarfile.open(Path(__file__).with_name("study_0_9.tar.xz")) as archive:
        for member in archive:
            text = archive.extractfile(member).read().decode()
            path = tmp_path / "study" / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text.replace("/CACHE", str(micro_cache)).replace("/PROJECT", str(tmp_path)))
    for array in read_arrays(tmp_path / "study"):
        make_folders(tmp_path / "study", array.name)
    return tmp_path / "study"


def list_runs(folder):
    return {f"{Path(run).parts[0]}/{run.rpartition('-')[2]}" for run in read_losses(folder)}


def test_baseline_is_read(folder):
    assert read_baseline_arm(folder) == "baseline"


def test_status_writes_nothing(folder):
    before = {path: path.stat().st_mtime_ns for path in folder.rglob("*")}
    assert main(["status", str(folder)]) == 0
    assert {path: path.stat().st_mtime_ns for path in folder.rglob("*")} == before


@pytest.mark.parametrize("bounds", ["0.02, 1.0", "0.04, 0.16"])
def test_edited_bounds_are_named(folder, capsys, bounds):
    file = folder / "campaign.yaml"
    file.write_text(file.read_text().replace("0.02, 0.16", bounds))
    assert main(["report", str(folder)]) == 2
    assert "search.bounds.optim.lr: " in capsys.readouterr().err


def test_resume_finishes_and_a_new_arm_gets_the_released_runs(folder, micro_cache, monkeypatch):
    skip_figures(monkeypatch)
    assert main(["resume", str(folder)]) == 0
    assert list_runs(folder) == FIRST_ROUND | LATER_ADAMW  # the archive lacks the first round's folders
    report = (folder / "report.html").read_text()
    assert "Tuning cost" in report and "estimated best values" not in report  # 0.9 confirms the best tuning run

    assert tune(micro_cache, folder, "optim=adamw,muon") == 0
    assert list_runs(folder) == FIRST_ROUND | LATER_ADAMW | MUON | LONG


def test_queued_jobs_finish(folder, monkeypatch):
    skip_figures(monkeypatch)
    DebugCluster().wait(folder, read_arrays(folder))
    assert list_runs(folder) == LATER_ADAMW
    assert "Tuning cost" in (folder / "report.html").read_text()
