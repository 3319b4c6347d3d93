"""A run whose checkpoints are gone loses none of its records, and one whose records are gone still resumes."""

import json
import shutil

import pytest

from llama_c4.commands.main import main
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records

pytestmark = pytest.mark.slow

SHORT = ["training.total_tokens=1120", "logging.progress=off"]


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != ".lock"}


def test_finished_run_without_a_checkpoint_is_not_extended(micro, tmp_path, capsys):
    run = tmp_path / "runs" / "micro"
    assert main(["train", *micro, *SHORT, "lr_schedule=constant", "lr_schedule.warmup_steps=2"]) == 0
    (run / "final.pt").unlink()
    before = read_files(run)
    assert main(["train", "--resume", str(run), "training.extend=true", "training.total_tokens=2240"]) == 2
    assert "training.extend=true" in capsys.readouterr().err and read_files(run) == before


def test_unfinished_run_starts_again_and_keeps_its_records(micro, tmp_path, capsys):
    run = tmp_path / "runs" / "micro"
    assert run_training(compose_config([*micro, *SHORT, "dynamics.gradients=1"]), stop=StopAt(20)) == 75
    num_updates = json.loads((run / "status.json").read_text())["update"]
    metrics, gradients = (run / "metrics.jsonl").read_bytes(), read_files(run / "gradients")
    assert num_updates > 1 and metrics and gradients
    shutil.rmtree(run / "rescue")
    assert main(["train", "--resume", str(run)]) == 0
    assert f"{num_updates} updates" in capsys.readouterr().err
    assert (run / "metrics.jsonl.old-1").read_bytes() == metrics
    assert all((run / "gradients.old-1" / path.name).read_bytes() == data for path, data in gradients.items())
    assert [record["update"] for record in records(run) if record["kind"] == "train"] == [2, 4, 6, 8, 10]


def test_run_that_falls_back_to_an_earlier_checkpoint_warns(micro, tmp_path, capsys):
    run = tmp_path / "runs" / "micro"
    assert run_training(compose_config([*micro, *SHORT, "training.checkpoint_policy=interval"]), stop=StopAt(24)) == 75
    num_lost = json.loads((run / "status.json").read_text())["update"] - 5  # the first epoch has five updates
    shutil.rmtree(run / "rescue")
    assert num_lost > 0 and main(["train", "--resume", str(run)]) == 0
    assert f"loses {num_lost} update" in capsys.readouterr().err


def test_missing_result_is_written_again_from_the_final_checkpoint(micro, tmp_path):
    result = tmp_path / "runs" / "micro" / "result.json"
    assert main(["train", *micro, *SHORT]) == 0
    loss = json.loads(result.read_text())["loss"]
    result.unlink()
    assert main(["train", *micro, *SHORT]) == 0 and json.loads(result.read_text())["loss"] == loss


@pytest.mark.usefixtures("blank_figures")
def test_run_whose_records_lag_or_are_missing_resumes_to_the_same_result(micro, tmp_path):
    runs = tmp_path / "runs"
    assert main(["train", *micro, *SHORT]) == 0
    whole = (runs / "micro").rename(tmp_path / "whole")
    for num_kept in (1, 0):
        assert run_training(compose_config([*micro, *SHORT]), stop=StopAt(24)) == 75
        metrics = runs / "micro" / "metrics.jsonl"
        lines = metrics.read_text().splitlines(keepends=True)
        metrics.unlink()
        if num_kept:
            metrics.write_text(lines[0] + lines[1][:10])
        assert main(["train", *micro, *SHORT]) == 0
        warning = f"lacks {len(lines) - num_kept} of the {len(lines)} records"
        assert warning in metrics.with_name("run.log").read_text()

        resumed = (runs / "micro").rename(runs / f"kept-{num_kept}")
        assert records(resumed)[len(lines) :] == records(whole)[len(lines) :]
        assert_same(final_parts(resumed), final_parts(whole))
    assert main(["report", str(runs), "--out", str(tmp_path / "report.html")]) == 0
