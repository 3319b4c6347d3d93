"""The loops of docs/statistics.md that keep what helps, with real runs: a change without effect and one that helps."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

import llama_c4
from llama_c4.studies.trials.trial import trial
from tests.end_to_end.conftest import ROOT, micro_overrides

LOOP = re.search(
    r"^```python\n(recipe, best.*?)^```", (ROOT / "docs/statistics.md").read_text(), re.MULTILINE | re.DOTALL
)


def loop(words: list[str], changes: list[str]) -> dict[str, object]:
    """Run the loop of the documents with another recipe and other changes; returns its variables."""
    assert LOOP
    text = LOOP[1].replace('["experiment=demo", "run.name=null", "run.on_finished=skip"]', repr(words))
    text = text.replace('["optim.lr=8e-3", "optim.beta2=0.99"]', repr(changes))
    assert repr(words) in text and repr(changes) in text
    names: dict[str, object] = {"llama_c4": llama_c4}
    exec(compile(text, "docs/statistics.md", "exec"), names)
    return names


def test_a_loop_that_is_killed_ends_as_one_that_is_not(
    micro_cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    place = [word for word in micro_overrides(micro_cache, tmp_path) if not word.startswith("run.")]
    words = [*place, "run.name=null", "run.on_finished=skip", "logging.progress=off", "optim.lr=1e-4"]
    for seed in range(1, 5):
        llama_c4.train(llama_c4.compose(*words, "run.output_dir=trials/baseline", f"runtime.seed={seed}"))
    changes = ["optim.eps=1.1e-8", "optim.lr=1e-2"]

    class Killed(BaseException):
        pass

    def killed(best: str, change: str, confirm: int) -> dict[str, object]:
        if change == "trials/2":
            raise Killed
        return trial(best, change, confirm=confirm)

    with monkeypatch.context() as patch, pytest.raises(Killed):  # where the second change has its first run
        patch.setattr(llama_c4, "trial", killed)
        loop(words, changes)

    found = loop(words, changes)
    assert (found["best"], found["kept"]) == ("trials/2", ["optim.lr=1e-2"])
    remembered = json.loads((tmp_path / "trials" / "trials.json").read_text())["changes"]
    assert [(one["change"], one["verdict"]) for one in remembered] == [("trials/1", "drop"), ("trials/2", "keep")]
    assert len(list((tmp_path / "trials" / "2").glob("*/result.json"))) == 10
    capsys.readouterr()
    assert loop(words, changes)["best"] == "trials/2"  # asked again, nothing is trained
    assert "keep: trials/2 gains" in capsys.readouterr().out


def test_a_change_with_another_decay_rule_than_its_baseline_causes_a_warning(micro, tmp_path):
    for version in (1, 2):
        overrides = [*micro, "optim=normuon", f"optim.decay_version={version}", f"run.name=v{version}"]
        llama_c4.train(llama_c4.compose(*overrides))
    answer = llama_c4.trial(tmp_path / "runs/v1", tmp_path / "runs/v2", noise=0.01)
    assert any("optim.decay_version=1" in warning for warning in answer["warnings"])
