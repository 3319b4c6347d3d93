"""An error in optional work does not change a run's result."""

import json
from unittest.mock import Mock

import pytest

from llama_c4.commands.main import main


@pytest.mark.parametrize(
    ("error", "code"), [(Exception("invalid prefix"), 0), (BaseException("panic"), 0), (KeyboardInterrupt(), 130)]
)
def test_a_run_stays_finished_if_its_text_samples_fail(error, code, micro, tmp_path, monkeypatch):
    monkeypatch.setattr("llama_c4.run.course.write_samples", Mock(side_effect=error))
    assert main(["train", *micro]) == code
    run = tmp_path / "runs/micro"
    assert json.loads((run / "status.json").read_text())["state"] == "finished"
    assert str(error) in (run / "run.log").read_text()
