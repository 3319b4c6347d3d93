"""Runs in the published layout, read as run folders."""

import json
import math
from pathlib import Path

import numpy as np
import pytest

from llama_c4.results.published.layout import copy_run
from llama_c4.results.report.html import write_report
from llama_c4.results.run_table import print_runs
from llama_c4.results.runs.dynamics_records import load_dynamics
from llama_c4.results.runs.run_summary import read_run, scan
from tests.fake_runs import write_run

STEPS, BATCH = 20, 50_000_000
LADDER = "batch_ladder/batch_50M/fresh_data"


@pytest.fixture(autouse=True)
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # the links are created below the working folder


def write_foreign(folder: Path) -> Path:
    """Write a folder with only the metrics.jsonl of an unknown trainer."""
    folder.mkdir(parents=True)
    rows = []
    for step in range(STEPS + 1):
        row = {"step": step, "step_time": 3.2}
        row |= {"train_loss": 10 - step / 10, "lr": 0.02} if step < STEPS else {}
        row |= {"val_loss": 11 - step / 10, "train_sample_loss": 10.5 - step / 10} if step % 5 == 0 else {}
        rows.append(json.dumps(row))
    (folder / "metrics.jsonl").write_text("\n".join(rows))
    return folder


@pytest.mark.slow
def test_published_run_reads_like_the_original() -> None:
    run = write_run(Path("runs"), "one")
    (run / "final.pt").unlink()  # an empty file
    arrays = run / "dynamics" / "arrays"
    arrays.mkdir(parents=True)
    row = {"kind": "dynamics", "update": 3, "targets": 2, "line/a_star": 0.5}
    (run / "dynamics" / "scalars.jsonl").write_text(json.dumps(row) + "\n")
    np.savez(arrays / "update_00000003.npz", **{"line/points": np.ones(7), "line/changes": np.zeros(7)})
    published = Path("published", "full_batch")
    published.parent.mkdir()
    copy_run(run, published)
    (published / "config.json").write_text("{}")
    before = {path: path.stat().st_mtime_ns for path in published.rglob("*")}
    original, copy = (load_dynamics(read_run(folder)) for folder in (run, published))
    assert (copy.settings, copy.result, copy.final_loss) == (original.settings, original.result, original.final_loss)
    assert len(copy.records) == len(original.records) and not copy.errors
    assert copy.records[-1]["line/points"].tolist() == [1.0] * 7
    assert copy.name == str(published) and [summary.name for summary in scan(published.parent)] == [copy.name]
    assert {path: path.stat().st_mtime_ns for path in published.rglob("*")} == before


def test_foreign_records_get_our_keys_and_counters() -> None:
    run = read_run(write_foreign(Path("theirs", LADDER)))
    first, last = run.get_records("train")[0], run.get_records("train")[-1]
    assert first == {"kind": "train", "update": 1, "targets": BATCH, "loss": 10.0, "lr": 0.02}
    assert (last["update"], len(run.get_records("train"))) == (STEPS, STEPS)
    assert [row["update"] for row in run.get_records("validation")] == [0, 5, 10, 15, 20]
    assert run.get_records("training_sample")[1] == {
        "kind": "training_sample",
        "update": 5,
        "targets": 5 * BATCH,
        "loss": 10.0,
    }
    assert run.final_loss == 9.0 and run.state == "published"
    assert "step_time" in run.status["message"]


def test_statistics_and_settings_of_another_program_are_read() -> None:
    folder = write_foreign(Path("theirs", "full_batch"))
    (folder / "config.json").write_text(json.dumps({"optimizer": {"lr_multiplier": 1.2}, "batch_tokens": 1000}))
    (folder / "dynamics").mkdir()
    rows = [{"step": 0, "cos/grad_prevgrad": math.nan, "gns/b_simple": 5.0, "line/a_star": 1.0}]
    (folder / "dynamics" / "scalars.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    run = load_dynamics(read_run(folder))
    (row,) = run.get_records("dynamics")
    assert (row["update"], row["targets"], row["gns/b_simple"]) == (1, 0, 5.0)
    assert math.isnan(row["cos/grad_prevgrad"]) and not run.errors
    assert run.settings["optimizer.lr_multiplier"] == 1.2 and run.targets == STEPS * 1000


def test_full_batch_size_comes_from_the_sibling_dataset() -> None:
    folder = write_foreign(Path("theirs", "full_batch"))
    (folder.parent / "dataset").mkdir()
    np.save(folder.parent / "dataset" / "train_tokens.npy", np.zeros((3, 9), dtype=np.uint16))
    assert read_run(folder).targets == STEPS * 24
    elsewhere = read_run(write_foreign(Path("theirs", "small_batch_control")))
    assert elsewhere.targets is None and "batch_tokens" in elsewhere.status["message"]


@pytest.mark.slow
def test_a_published_collection_is_listed_by_path_and_reported(capsys: pytest.CaptureFixture[str]) -> None:
    names = ["theirs/full_batch", f"theirs/{LADDER}", "theirs/small_batch_control"]
    for name in names:
        write_foreign(Path(name))
    print_runs(Path("theirs"))
    assert sorted(line.split("\t")[0] for line in capsys.readouterr().out.splitlines()[1:]) == sorted(names)
    write_report([Path("theirs")], Path("page.html"))
    page = Path("page.html").read_text()
    assert all(name in page for name in names) and "folder=batch_50M/fresh_data" in page
    assert "program that trained" in page
