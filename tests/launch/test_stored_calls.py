"""Jobs run although their folder names their function as an earlier release did."""

import json
from dataclasses import asdict
from pathlib import Path
from unittest.mock import Mock

import pytest

from llama_c4.analysis import jobs
from llama_c4.analysis.settings import parse_analysis_config
from llama_c4.config.errors import CheckpointError
from llama_c4.launch.debug import DebugCluster
from llama_c4.launch.job import RENAMED_CALLS, resolve_call
from tests.blank_figures import skip_figures
from tests.tuning.micro_study import read_arrays, tune


@pytest.mark.parametrize(("stored", "present"), RENAMED_CALLS.items())
def test_a_stored_name_resolves_to_the_present_function(stored, present, tmp_path):
    function = resolve_call(stored, tmp_path)
    assert f"{function.__module__}:{function.__name__}" == present


@pytest.mark.parametrize(
    ("name", "part"), [("state_result", {}), ("measure_part", {"study": "curvature", "part": "noise"})]
)
def test_an_analysis_accepts_its_stored_arguments(name, part, tmp_path, monkeypatch):
    open_analysis = Mock(side_effect=CheckpointError("missing"))
    monkeypatch.setattr(jobs, "open_analysis", open_analysis)
    settings = parse_analysis_config([])
    function = resolve_call(f"llama_c4.analysis.shares:{name}", tmp_path)
    with pytest.raises(CheckpointError):
        function(state="final.pt", settings=asdict(settings), overrides=[], worker=1, **part)
    open_analysis.assert_called_once_with(Path("final.pt"), settings, [], 1, trust_code=False)


@pytest.mark.slow
def test_the_queued_jobs_of_a_study_of_0_21_finish_it(micro_cache, tmp_path, monkeypatch):
    skip_figures(monkeypatch)
    folder = tmp_path / "study"
    with monkeypatch.context() as patch:
        patch.setattr("llama_c4.tuning.rounds.TRAIN_CALL", "llama_c4.launch.tune.jobs:train_and_advance")
        patch.setattr("llama_c4.tuning.command._follow_runs", lambda *_: [])  # leaves the jobs queued
        assert tune(micro_cache, folder, "--search", "optim.lr=0.02:0.08") == 0
    arrays = read_arrays(folder)
    assert {array.call for array in arrays} == {"llama_c4.launch.tune.jobs:train_and_advance"}

    DebugCluster().wait(folder, arrays)
    assert json.loads((folder / "comparison.json").read_text())["finished"]
