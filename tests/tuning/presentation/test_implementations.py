"""Times are compared only between arms whose passes ran the same code."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from llama_c4.commands.main import main
from llama_c4.config.stored import load_config
from llama_c4.results.report.plotting.notes import describe_implementations
from llama_c4.tuning.presentation.view import read_view
from llama_c4.tuning.timing import Timing, contrast_implementations
from tests.tuning.study_folder import chart_of, read_rows, write_curves


def record_implementations(name_implementation):
    """Give every run a time and its hardware, and the implementation that a function of its config names, if any."""
    write_curves()
    for file in Path("study").rglob("result.json"):
        result = json.loads(file.read_text())
        result["training_seconds"] = result["total_targets"] + result["loss"]
        if implementation := name_implementation(load_config(file.parent)):
            result["implementation"] = implementation
        file.write_text(json.dumps(result))
        environment = {"device": "cuda:0", "processes": 1, "hardware": {"gpu": {"name": "H200"}}}
        file.with_name("environment.json").write_text(json.dumps(environment))


@pytest.mark.parametrize(
    ("adamw", "sgd", "is_comparable"),
    [
        ("fast path", "modules", False),
        pytest.param("modules", "modules", True, marks=pytest.mark.slow),
        pytest.param(None, "modules", True, marks=pytest.mark.slow),  # the baseline is from an earlier release
    ],
)
def test_another_implementation_has_no_speedup_in_time(lab, capsys, adamw, sgd, is_comparable):
    assert lab.start("optim=adamw,sgd") == 0
    record_implementations(lambda config: adamw if config.optim.name == "adamw" else sgd)
    capsys.readouterr()
    assert main(["report", "study"]) == main(["report", "study", "--arms", "sgd,adamw", "--format", "latex"]) == 0
    report, view = capsys.readouterr().out.split("% Requires")

    row = read_rows()[1]
    assert row["speedup"]["ratio"] and bool(row["time_speedup"]["ratio"]) == is_comparable
    for text in (report, view, chart_of(x="time").standalone_caption):
        assert ("fast path" in text) != is_comparable
    assert ("plain.Llama" in report) != is_comparable
    rows = read_view(Path("study"), ["sgd,adamw"]).rows
    assert [bool(row.other_implementation) for row in rows] == [False, not is_comparable]


@pytest.mark.slow
def test_sizes_may_differ_in_their_implementation(lab):
    assert lab.start("optim=adamw,sgd", "model.hidden_size=16,32", "--no-speedup") == 0
    record_implementations(lambda config: "fast path, CUDA graph" if config.model.hidden_size == 16 else "fast path")
    assert "fast path" not in chart_of(x="time").standalone_caption


@pytest.mark.parametrize(
    ("reference", "arm", "differ"),
    [
        (["modules"], ["fast path"], True),
        (["modules", "fast path"], ["modules", "fast path"], True),
        (["modules"], ["modules", None], False),
        ([None], ["modules", "fast path"], False),
        (["modules", "fast path"], [None], False),
    ],
)
def test_only_recorded_implementations_differ(reference, arm, differ):
    def time_runs(names):
        return [Timing(seconds=1.0, hardware="H200", num_hosts=1, implementation=name) for name in names]

    assert bool(contrast_implementations(time_runs(reference), time_runs(arm))) == differ


@pytest.mark.parametrize(
    ("panels", "differ"),
    [([["a"], ["a", "b"]], True), ([["a", "a"], ["b"]], False), ([["a", None]], False)],
    ids=["second panel", "between panels", "unrecorded"],
)
def test_a_caption_warns_only_of_a_difference_within_a_panel(panels, differ):
    def to_run(name):
        return SimpleNamespace(result={"implementation": name} if name else {})

    assert bool(describe_implementations([list(map(to_run, names)) for names in panels])) == differ
