"""An error in optional work does not change a run's result."""

import json
from unittest.mock import Mock

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.dynamics.recording.statistics import STATISTICS, Statistic
from tests.end_to_end.runs import assert_same, final_parts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "code"), [(Exception("invalid prefix"), 0), (BaseException("panic"), 0), (KeyboardInterrupt(), 130)]
)
def test_run_stays_finished_if_text_samples_fail(error, code, micro, tmp_path, monkeypatch):
    monkeypatch.setattr("llama_c4.run.lifecycle.write_samples", Mock(side_effect=error))
    assert main(["train", *micro]) == code
    run = tmp_path / "runs/micro"
    assert json.loads((run / "status.json").read_text())["state"] == "finished"
    assert str(error) in (run / "run.log").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("blank_figure_files")
def test_failing_statistic_does_not_change_training(micro, tmp_path, monkeypatch):
    failing = Statistic(Mock(side_effect=torch.linalg.LinAlgError("no convergence")), units={})
    monkeypatch.setitem(STATISTICS, "singular_values", failing)
    assert main(["train", *micro, "run.name=plain"]) == 0
    assert main(["train", *micro, "dynamics=basic", "dynamics.singular_values=10"]) == 0
    run = tmp_path / "runs/micro"
    assert_same(final_parts(run), final_parts(tmp_path / "runs/plain"))
    assert (run / "run.log").read_text().count("no convergence") == 2
    rows = [json.loads(line) for line in (run / "dynamics/scalars.jsonl").read_text().splitlines()]
    assert [row.get("failed") for row in rows] == 2 * ["singular_values", *9 * [None]]
    assert main(["report", str(run), "--out", str(tmp_path / "report.html")]) == 0
