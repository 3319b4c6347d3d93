"""The GPU suite: a CPU smoke test, and the formatting of its results page."""

import json
import math
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from llama_c4.run.compose import compose_config
from llama_c4.tools.benchmark import gpu_suite, two_ranks
from llama_c4.tools.benchmark.gpu_suite import RUN_OVERRIDES, build_run_overrides, format_page, run_suite
from llama_c4.tools.profiling.interleave import Result
from llama_c4.tools.profiling.measure import measure_runs
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol
from tests.emulated_gpu.timing import measure_without_reference_matmul


def cells(row: str) -> list[str]:
    """Split a Markdown table row into cells."""
    return [cell.strip() for cell in row.strip("|").split("|")]


@pytest.mark.slow
def test_a_trial_measures_and_records_on_a_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        gpu_suite, "TRIAL_PROTOCOL", replace(gpu_suite.TRIAL_PROTOCOL, limit_seconds=600)
    )  # allow for a busy machine
    monkeypatch.setitem(gpu_suite.COMMANDS, "parity", "this")  # a stdlib module that prints and exits
    records = tmp_path / "outputs/benchmarks.jsonl"
    assert run_suite(["packed-4", "parity"], records=records, budget_minutes=15, is_trial=True) == 0
    line = json.loads(records.read_text())
    assert (line["benchmark"], line["run"], line["status"]) == ("gpu_suite", "packed-4", "measured")
    (output_dir,) = (tmp_path / "outputs/gpu_suite").iterdir()
    assert "| packed-4 |" in (output_dir / "page.md").read_text()
    assert "Zen of Python" in (output_dir / "parity.txt").read_text()


@pytest.mark.cuda
def test_gpu_phase_times_add_up_and_host_syncs_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    overrides = [*build_run_overrides("packed-4", is_trial=True), "runtime.device=cuda", "runtime.compile=false"]
    is_emulated = torch.cuda.get_device_name() == "emulated GPU"
    if is_emulated:  # the CPU computes every value
        monkeypatch.setattr("llama_c4.tools.profiling.measure._measure", measure_without_reference_matmul)
        overrides += ["model.num_layers=1", "model.hidden_size=16", "model.intermediate_size=32", "model.vocab_size=64"]
    config = compose_config(overrides)
    protocol = TimingProtocol(warmup=3, windows=1, updates=5, use_real_data=False, limit_seconds=600)
    result = measure_runs({"run": MeasuredRun(config)}, protocol)["run"]
    seconds = config.training.batch_tokens / result["targets_per_second"]
    assert min(result["part_seconds"].values()) >= 0 and sum(result["part_seconds"].values()) > 0
    if not is_emulated:  # emulated times depend on the load of the CPU
        assert sum(result["part_seconds"].values()) == pytest.approx(seconds, rel=0.05)
    assert result["host_syncs_per_update"] is not None


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_missing_gpu_gives_one_line_error(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("sys.argv", ["gpu_suite"])
    with pytest.raises(SystemExit) as stop:
        gpu_suite.main()
    message = capsys.readouterr().err
    assert stop.value.code == 2 and "no CUDA device" in message and message.count("\n") == 1


def test_page_keeps_results_from_before_an_interrupt(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def measured(runs: dict[str, MeasuredRun], protocol: TimingProtocol) -> dict[str, Result]:
        if "20m" not in runs:
            raise KeyboardInterrupt
        return {"20m": {"status": "measured", "targets_per_second": 1234567, "peak_memory_bytes": 2**30}}

    monkeypatch.setattr(gpu_suite, "measure_runs", measured)
    records = tmp_path / "benchmarks.jsonl"
    monkeypatch.setattr("sys.argv", ["gpu_suite", "--trial", "--records", str(records), "--runs", "20m", "90m"])
    with pytest.raises(SystemExit) as stop:
        gpu_suite.main()
    (page_file,) = tmp_path.glob("gpu_suite/*/page.md")
    assert stop.value.code == 130 and str(page_file.parent) in capsys.readouterr().out
    assert "1,234,567" in page_file.read_text()


def test_the_tuner_gets_all_the_time_that_is_left(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    limits: dict[str, float] = {}

    def command(name: str, output_path: Path, *, is_trial: bool, limit_seconds: float) -> Result:
        limits[name] = limit_seconds
        return {"status": "measured", "reason": ""}

    monkeypatch.setattr(gpu_suite, "_run_command", command)

    def measure(runs: dict[str, MeasuredRun], protocol: TimingProtocol) -> dict[str, Result]:
        limits["20m"] = protocol.limit_seconds
        return {"20m": {"status": "time_out", "reason": ""}}

    monkeypatch.setattr(gpu_suite, "measure_runs", measure)
    run_suite(["20m", "tuner"], records=tmp_path / "benchmarks.jsonl", budget_minutes=60, is_trial=True)
    assert limits["20m"] == 1200 and limits["tuner"] > 3000


@pytest.mark.parametrize(("budget_minutes", "expected"), [(1, [600, 600, 60]), (15, [900, 900, 900])])
def test_checks_of_correctness_have_their_own_time(budget_minutes, expected, monkeypatch, tmp_path):
    limits = []

    def use_all_time(name: str, output_path: Path, *, is_trial: bool, limit_seconds: float) -> Result:
        limits.append(limit_seconds)
        return {"status": "measured", "reason": ""}

    monkeypatch.setattr(gpu_suite, "_run_command", use_all_time)
    monkeypatch.setattr(gpu_suite, "time", SimpleNamespace(monotonic=lambda: sum(limits), strftime=time.strftime))
    steps = ["parity", "two-ranks", "tuner"]
    run_suite(steps, records=tmp_path / "records.jsonl", budget_minutes=budget_minutes, is_trial=True)
    assert limits == expected


@pytest.mark.parametrize(
    ("num_gpus", "status", "exit_code", "verdict"),
    [
        (1, None, 0, "were not checked: needs two GPUs, but found 1"),
        (2, "measured", 0, "agree with one process"),
        (2, "error", 1, "failed or differ"),
        (2, "time_out", 1, "were not checked"),
    ],
)
def test_two_ranks_are_checked_only_with_two_gpus(
    num_gpus: int, status: str | None, exit_code: int, verdict: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: num_gpus)
    monkeypatch.setattr(gpu_suite, "_run_command", lambda *_, **__: {"status": status, "reason": ""})
    assert run_suite(["two-ranks"], records=tmp_path / "records.jsonl", budget_minutes=9, is_trial=False) == exit_code
    (page_file,) = tmp_path.glob("gpu_suite/*/page.md")
    assert f"Two ranks {verdict}" in page_file.read_text()


@pytest.mark.parametrize(("step", "exit_code"), [("parity", 1), ("tuner", 0)])
def test_only_the_tuner_may_fail(step, exit_code, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(gpu_suite, "_run_command", lambda *_, **__: {"status": "error", "reason": "exit code 1"})
    assert run_suite([step], records=tmp_path / "records.jsonl", budget_minutes=9, is_trial=True) == exit_code
    assert ("runtime=tuned" in capsys.readouterr().out) == (step == "tuner")


@pytest.mark.parametrize(("step", "exit_code"), [("parity", 1), ("tuner", 0)])
def test_a_timeout_fails_only_a_check_of_correctness(
    step: str, exit_code: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(gpu_suite, "_run_command", lambda *_, **__: {"status": "time_out", "reason": ""})
    assert run_suite([step], records=tmp_path / "records.jsonl", budget_minutes=9, is_trial=False) == exit_code
    assert ("Correctness was not checked" in capsys.readouterr().out) == bool(exit_code)


@pytest.mark.slow
def test_two_rank_check_passes_with_gloo(capsys: pytest.CaptureFixture[str]) -> None:
    two_ranks.main(gpu_suite.TRIAL_ARGS["two-ranks"].split())
    assert capsys.readouterr().out.count(" agrees ") == 3


def test_two_rank_check_trains_without_tf32(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    matmul = torch.backends.cuda.matmul
    precisions = []
    request.addfinalizer(lambda: setattr(matmul, "fp32_precision", "none"))
    matmul.fp32_precision = "tf32"
    monkeypatch.setattr(two_ranks.logging, "disable", lambda level: None)
    monkeypatch.setattr(two_ranks, "run_training", lambda config: precisions.append(matmul.fp32_precision))
    two_ranks._train([None])
    assert precisions == ["ieee"]


@pytest.mark.parametrize("difference", [1e-9, math.nan])
def test_two_rank_check_fails_beyond_its_tolerance(difference: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(two_ranks, "compare_world_sizes", lambda *_: {"sync-adamw": (difference, 1e-10)})
    with pytest.raises(SystemExit, match="1"):
        two_ranks.main(["--device", "cpu"])


@pytest.mark.parametrize(
    ("with_graph", "exit_code", "message"),
    [
        ({"losses": [10.41, 8.01, 2.0]}, 0, "graph agree"),
        ({"losses": [10.4, 8.0, 2.05]}, 0, "graph agree"),
        ({"losses": [10.4, 8.0, math.nan]}, 1, "graph disagree"),
        ({"losses": [10.4, 10.4, 2.0]}, 1, "graph disagree"),
        ({"losses": [10.4, math.nan, 2.0]}, 1, "graph disagree"),
        ({"status": "time_out"}, 1, "--runs accumulation-graph accumulation`"),
        ({"status": "device_memory"}, 1, "Correctness was not checked"),
    ],
)
def test_cuda_graph_must_finish_with_the_same_losses(with_graph, exit_code, message, monkeypatch, tmp_path, capsys):
    slow_run = {"status": "measured", "targets_per_second": 1.0, "losses": [10.4, 8.0, 2.0]}
    results = {"accumulation": slow_run, "accumulation-graph": slow_run | with_graph}
    monkeypatch.setattr(gpu_suite, "measure_runs", lambda *_: results)
    assert run_suite(list(results), records=tmp_path / "records.jsonl", budget_minutes=9, is_trial=False) == exit_code
    assert message in capsys.readouterr().out


@pytest.mark.slow
def test_runs_have_the_published_batch_sizes() -> None:
    configs = {name: compose_config(build_run_overrides(name, is_trial=False)) for name in RUN_OVERRIDES}
    batches = {name: config.training.batch_tokens for name, config in configs.items()}
    assert batches == {
        "20m": 131072, "90m": 32768, "packed-4": 131072, "packed-8": 131072, "accumulation": 11 * 512,
        "accumulation-graph": 11 * 512,
    }  # fmt: skip


def test_page_has_a_row_for_each_measured_run() -> None:
    environment = {"hardware": {"cpu": "C", "gpu": None}, "versions": {"torch": "2"}, "precision": "bfloat16"}
    numbers = {"targets_per_second": 2.4e6, "peak_memory_bytes": 9 * 2**30, "recompilations": 0}
    measured = {"status": "measured", "environment": environment, **numbers}
    results = {
        "20m": measured | {"host_syncs_per_update": 0.5},
        "packed-4": measured | {"host_syncs_per_update": None},
        "90m": {"status": "time_out", "reason": "…"},
        "tuner": {"status": "measured", "reason": "exit code 0"},
    }
    text = format_page(results, is_trial=False)
    assert [cells(row) for row in text.splitlines() if row.startswith("| ")][1:] == [
        ["20m", "2,400,000", "9.0", "0", "0.50"],
        ["packed-4", "2,400,000", "9.0", "0", "–"],
    ]
    assert "torch 2" in text and "were not all compared" in text and "--runs 90m" in text
    assert "do not all agree" in format_page({"parity": {"status": "error", "reason": "exit code 1"}}, is_trial=False)
