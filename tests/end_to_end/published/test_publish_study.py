"""A folder of runs exported as tables for pandas."""

import hashlib
import math
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from tests.fake_runs import UPDATES, healthy, write_run

pandas = pytest.importorskip("pandas", reason="comes with datasets")


@pytest.mark.slow
def test_study_is_exported_as_run_recipe_and_record_tables(tmp_path: Path) -> None:
    write_run(tmp_path / "study", "a", lr=0.001)
    write_run(tmp_path / "study" / "later", "=b", lr=0.004, updates=50, state="interrupted")
    write_run(tmp_path / "study", "c", lr=0.5, loss=lambda update: math.nan if update > 7 else healthy(update))
    out = tmp_path / "out"
    assert main(["export", str(tmp_path / "study"), "--as", "dataset", "--to", str(out)]) == 0
    runs = pandas.read_json(out / "runs.jsonl", lines=True).set_index("run")
    assert list(runs.index) == ["a", "c", "later/=b"]
    assert runs["optim.lr"].to_dict() == {"a": 0.001, "c": 0.5, "later/=b": 0.004}
    assert [key for key in runs.columns if "." in key] == ["optim.lr"]
    assert runs["state"].to_dict() == {"a": "finished", "c": "diverged", "later/=b": "interrupted"}
    assert runs.loc["a", "final_loss"] == pytest.approx(healthy(UPDATES) + 0.06)
    assert math.isnan(runs.loc["c", "final_loss"])
    records = pandas.read_json(out / "records.jsonl", lines=True)
    train = records[records.kind == "train"].groupby("run").loss.last()
    assert train["later/=b"] == pytest.approx(healthy(50))
    assert load_config(out / "configs" / "later" / "=b.yaml").optim.lr == 0.004
    recipes = pandas.read_json(out / "recipes.jsonl", lines=True)
    assert recipes.runs.tolist() == [["a"], ["c"], ["later/=b"]] and recipes["optim.lr"].tolist() == [0.001, 0.5, 0.004]
    sums = dict(reversed(line.split("  ", 1)) for line in (out / "SHA256SUMS").read_text().splitlines())
    assert sums["runs.jsonl"] == hashlib.sha256((out / "runs.jsonl").read_bytes()).hexdigest()


def test_empty_folder_and_corrupt_runs_are_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    args = ["export", str(tmp_path), "--as", "dataset", "--to", str(tmp_path / "out")]
    assert main(args) == 2
    assert "no run folder" in capsys.readouterr().err
    (write_run(tmp_path, "run") / "result.json").write_text("{")
    assert main(args) == 2
    assert "result.json" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
