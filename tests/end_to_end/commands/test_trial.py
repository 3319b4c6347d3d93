"""The trial loop of docs/reference/python.md on real runs, with one ineffective change and one improvement."""

import json
import re
from pathlib import Path

import pytest

import llama_c4
from llama_c4.results.trial import trial
from tests.checkout import ROOT
from tests.micro_run import micro_overrides

PAGE = ROOT / "docs/reference/python.md"
LOOP = re.search(r"^(recipe, best.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)


def run_loop(overrides: list[str], changes: list[str]) -> dict[str, object]:
    """Run the documented loop with another recipe, other changes and four baseline seeds, and return its variables."""
    assert LOOP
    text = LOOP[1].replace('["experiment=demo", "run.name=null", "run.on_finished=skip"]', repr(overrides))
    text = text.replace('["optim.lr=8e-3", "optim.beta2=0.99"]', repr(changes)).replace("range(1, 11)", "range(1, 5)")
    assert repr(overrides) in text and repr(changes) in text
    namespace: dict[str, object] = {"llama_c4": llama_c4}
    exec(compile(text, PAGE, "exec"), namespace)
    return namespace


@pytest.mark.slow
def test_killed_loop_resumes_to_the_same_verdicts(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    base = [override for override in micro_overrides(micro_cache, tmp_path) if not override.startswith("run.")]
    overrides = [*base, "run.name=null", "run.on_finished=skip", "logging.progress=off", "optim.lr=1e-4"]
    overrides += ["training.total_tokens=560", "training.micro_batch_size=8"]
    changes = ["optim.eps=1.1e-8", "optim.lr=1e-2"]

    class Killed(BaseException):
        pass

    def killed(best: str, change: str, confirm: int) -> dict[str, object]:
        if change == "trials/2":
            raise Killed
        return trial(best, change, confirm=confirm)

    with monkeypatch.context() as patch, pytest.raises(Killed):  # after the first run of the second change
        patch.setattr(llama_c4, "trial", killed)
        run_loop(overrides, changes)

    namespace = run_loop(overrides, changes)
    assert (namespace["best"], namespace["kept"]) == ("trials/2", ["optim.lr=1e-2"])
    history = json.loads((tmp_path / "trials" / "trials.json").read_text())["changes"]
    assert [(entry["change"], entry["verdict"]) for entry in history] == [("trials/1", "drop"), ("trials/2", "keep")]
    assert len(list((tmp_path / "trials" / "2").glob("*/result.json"))) == 10
    capsys.readouterr()
    assert run_loop(overrides, changes)["best"] == "trials/2"  # repeating the loop reuses the runs
    assert "keep: trials/2" in capsys.readouterr().out


@pytest.mark.slow
def test_different_decay_rule_than_the_baseline_causes_a_warning(micro, tmp_path):
    for version in (1, 2):
        overrides = [*micro, "optim=normuon", f"optim.decay_version={version}", f"run.name=v{version}"]
        llama_c4.train(llama_c4.compose(*overrides, "training.total_tokens=560"))
    answer = llama_c4.trial(tmp_path / "runs/v1", tmp_path / "runs/v2", noise=0.01)
    assert any("optim.decay_version=1" in warning for warning in answer["warnings"])
