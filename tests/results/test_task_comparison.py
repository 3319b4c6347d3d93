"""`llama-c4 compare` and the report on stored task results."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from llama_c4.commands.main import main
from llama_c4.results.document import to_html
from llama_c4.results.report.sections import build_task_table
from llama_c4.results.runs.evaluations import Score, TaskResult, compute_digest, compute_items_digest, write_result
from llama_c4.results.runs.run_summary import read_run
from tests.blank_figures import skip_figures
from tests.fake_runs import UPDATES, write_run

DIFFICULTY = np.random.default_rng(0).normal(3, 1, size=30)


def add_result(run: Path, values: Sequence[float], *, name: str = "quiz", text: str = "doc", **changes: Any) -> Path:
    """Store a result with one value of the metric `bits` per item."""
    items = [
        {"task": name, "doc_hash": f"{text}{index}", "prompt_hash": "", "metrics": {"bits": value}}
        for index, value in enumerate(values)
    ]
    score = Score(
        task=name, metric="bits", value=float(np.mean(values)), interval=(1, 5), chance=None, items=len(items), ties=0,
        truncated=0, kind="mean", higher_is_better=False, weights={name: 1}, is_subtask=False,
    )  # fmt: skip
    settings = {"checkpoint": "final.pt", "update": UPDATES, "worker": None, "num_fewshot": 0} | changes
    result = TaskResult(
        name=name, model=str(run), weights_digest=compute_digest(str(run)), context_length=16, precision="float32",
        harness_version="", num_items=len(items), items_digest=compute_items_digest(items), scores=(score,),
        **{"config_digest": str(settings["num_fewshot"])} | settings,
    )  # fmt: skip
    write_result(run / "tasks", result, items)
    return run / "tasks" / result.file_name


def noisy(shift: float, seed: int) -> np.ndarray:
    return DIFFICULTY + shift + np.random.default_rng(seed).normal(0, 0.02, size=len(DIFFICULTY))


@pytest.fixture
def runs(tmp_path: Path) -> tuple[Path, Path]:
    return write_run(tmp_path, "a", lr=0.004), write_run(tmp_path, "b", lr=0.002)


@pytest.fixture
def compare(capsys: pytest.CaptureFixture[str]) -> Any:
    def run(*arguments: object, code: int = 0) -> Any:
        assert main(["compare", *map(str, arguments)]) == code
        output = capsys.readouterr()
        return output.err if code else json.loads(output.out)["tasks"] if "--json" in arguments else output.out

    return run


@pytest.mark.slow
def test_two_runs_are_paired_on_their_largest_common_evaluation(runs, compare):
    from scipy.stats import ttest_rel

    a, b = noisy(0, 1), noisy(-0.05, 2)
    for run, values in zip(runs, (a, b), strict=True):
        add_result(run, values)
        add_result(run, values[:5])
        add_result(run, values + 1, update=1, checkpoint="epoch-0001")
    add_result(runs[1], a + 2, worker=0)
    (entry,) = compare(*runs, "--json")["differences"]
    assert entry["item_interval"] == pytest.approx(tuple(ttest_rel(b, a).confidence_interval()))
    assert (entry["items"], entry["seed_interval"], entry["result"]) == (30, None, "b is better")
    assert compare(*runs[::-1], "--tasks", "quiz", "--json")["differences"][0]["result"] == "b is worse"
    assert "item sampling, not seed variance" in compare(*runs)


@pytest.mark.slow
def test_task_differences_are_from_the_baseline(runs, compare, tmp_path):
    add_result(runs[0], DIFFICULTY)
    add_result(runs[1], DIFFICULTY + 1)
    for options in ([], ["--tasks"]):
        (entry,) = compare(*runs, "--baseline", "lr=0.002", "--json", *options)["differences"]
        assert (entry["a"], entry["difference"]) == ("lr=0.002", pytest.approx(-1))
    unevaluated = write_run(tmp_path, "c", lr=0.001)
    assert "evaluate --tasks" in compare(*runs, unevaluated, "--baseline", "lr=0.001", "--tasks", code=2)


@pytest.mark.slow
def test_checkpoints_folders_and_files_can_be_compared(runs, compare):
    early = runs[0] / "checkpoints" / "epoch-0001"
    early.mkdir(parents=True)
    add_result(runs[0], DIFFICULTY + 1, update=1, checkpoint=early.name)
    add_result(runs[0], DIFFICULTY)
    file = add_result(runs[1], DIFFICULTY + 3)
    for other, difference in ((early, 1), (file, 3), (file.parent, 3)):
        assert compare(runs[0], other, "--tasks", "--json")["differences"][0]["difference"] == pytest.approx(difference)
    assert compare(runs[0], file, "--format", "csv").startswith("task,metric,a,b,")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "changes", "message"),
    [
        (10, {}, "30 and 10 items"),
        (30, {"num_fewshot": 5}, "0 and 5 few-shot"),
        (30, {"text": "other"}, "documents or prompts differ"),
        (30, {"config_digest": "other"}, "task versions differ"),
        (30, {"name": "other"}, "not every run has results"),
    ],
)
def test_different_evaluations_are_rejected(runs, compare, size, changes, message):
    add_result(runs[0], DIFFICULTY)
    add_result(runs[1], DIFFICULTY[:size], **changes)
    assert message in compare(*runs, "--tasks", code=2)
    assert message in compare(*runs)  # the losses are still compared


@pytest.mark.slow
def test_seed_variance_overrules_a_narrow_item_interval(tmp_path, compare):
    from scipy.stats import ttest_rel

    means = {}
    for lr, shifts in ((0.001, (0, 0.3, -0.3)), (0.002, (0.4, -0.2, 0.1))):
        for seed, shift in enumerate(shifts):
            values = noisy(shift, seed + int(lr * 1e4))
            add_result(write_run(tmp_path, f"{lr}-{seed}", lr=lr, seed=seed), values)
            means.setdefault(lr, []).append(values.mean())
    write_run(tmp_path, "unevaluated", lr=0.002, seed=9)
    output = compare(tmp_path, "--tasks", "--json")
    (entry,) = output["differences"]
    assert entry["seed_interval"] == pytest.approx(tuple(ttest_rel(means[0.002], means[0.001]).confidence_interval()))
    assert entry["item_interval"][0] > 0 and (entry["seeds"], entry["result"]) == ([3, 3], "inconclusive")
    assert output["warnings"] == ["unevaluated has no task results; it is left out"]


@pytest.mark.slow
def test_runs_of_a_study_give_one_warning_about_the_tuning_error(tmp_path, compare):
    (tmp_path / "stages").mkdir()
    (tmp_path / "search.json").write_text("{}")
    for lr in (0.001, 0.002):
        add_result(write_run(tmp_path / "confirm" / "20m", str(lr), lr=lr), DIFFICULTY)
    (warning,) = compare(tmp_path / "confirm", "--tasks", "--json")["warnings"]
    assert "tuning error" in warning


@pytest.mark.slow
def test_tasks_option_may_precede_the_runs(runs, compare):
    for run in runs:
        add_result(run, DIFFICULTY)
    assert "inconclusive" in compare("--tasks", "quiz", *runs)


@pytest.mark.slow
def test_missing_or_corrupt_results_give_one_error(runs, compare):
    file = add_result(runs[0], DIFFICULTY)
    assert "at least two runs" in compare(*runs, "--tasks", code=2)
    add_result(runs[1], DIFFICULTY)
    assert "only to losses" in compare(*runs, "--tasks", "--noise", "0.1", code=2)
    assert "quizz (in common: quiz)" in compare(*runs, "--tasks", "quizz", code=2)
    items = file.with_suffix(".items.jsonl.gz")
    items.write_bytes(items.read_bytes()[:50])
    assert "cannot read the items" in compare(*runs, "--tasks", code=2)


def test_report_shows_the_largest_result_and_escapes_names(runs, caplog):
    name = "<script>../x\x1b"
    add_result(runs[0], [2.0] * 4, name=name)
    add_result(runs[0], [7.0] * 2, name=name)
    add_result(runs[0], DIFFICULTY).write_text("{")
    section = to_html(build_task_table([read_run(run) for run in runs]))
    assert "&lt;script&gt;" in section and "<script" not in section and "\x1b" not in section
    assert "2.0000" in section and "7.0000" not in section and "not a result" in caplog.text
    assert build_task_table([read_run(runs[1])]) is None


@pytest.mark.slow
def test_report_command_includes_the_tasks(runs, tmp_path, monkeypatch):
    skip_figures(monkeypatch)
    add_result(runs[0], DIFFICULTY)
    assert main(["report", str(runs[0]), "--out", str(tmp_path / "report.html")]) == 0
    assert "<h2>Downstream tasks</h2>" in (tmp_path / "report.html").read_text()


@pytest.mark.slow
def test_equal_scores_across_seeds_give_no_seed_interval(tmp_path, compare):
    for lr in (0.004, 0.002):
        for seed in (1, 2, 3):
            add_result(write_run(tmp_path, f"lr{lr}-s{seed}", lr=lr, seed=seed), DIFFICULTY + seed)
    (entry,) = compare(tmp_path, "--tasks", "--json")["differences"]
    assert (entry["seeds"], entry["seed_interval"], entry["result"]) == ([3, 3], None, "inconclusive")
