"""The throughput benchmark doubles each recipe's batch size until memory runs out."""

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest
import torch

from llama_c4.config.errors import ConfigError
from llama_c4.run.checks.estimate import estimate_run_memory
from llama_c4.run.compose import compose_config
from llama_c4.runtime.hardware.memory import read_total_memory
from llama_c4.tools.profiling import throughput
from llama_c4.tools.profiling.interleave import Result
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol
from llama_c4.tools.profiling.throughput import replace_micro_batch_size, run_throughput_benchmark
from tests.tools.profiling.timed_runs import SMALLEST

PROTOCOL = TimingProtocol(warmup=1, windows=1, updates=1, use_real_data=False, limit_seconds=600)


def fake_measure_runs(
    get_result: Callable[[int, int], Result],
) -> Callable[[Mapping[str, MeasuredRun], TimingProtocol], dict[str, Result]]:
    """Build a fake `measure_runs` that returns `get_result(context_length, sequences)`."""

    def measure(runs: Mapping[str, MeasuredRun], protocol: TimingProtocol) -> dict[str, Result]:
        config = runs["run"].config
        rows = config.training.micro_batch_size
        assert config.training.batch_tokens == rows * config.model.context_length
        return {"run": get_result(config.model.context_length, rows)}

    return measure


def measured(rate: float) -> Result:
    return {
        "status": "measured",
        "targets_per_second": rate,
        "peak_memory_bytes": 2**30,
        "memory_share": 0.1,
        "allocation_retries": 0,
        "utilization": 0.5,
        "start_seconds": 1.0,
        "compile_seconds": 0.0,
        "recompilations": 0,
    }


def out_of_memory(reason: str = "out of memory") -> Result:
    return {"status": "device_memory", "reason": reason}


@pytest.mark.slow
def test_batch_doubles_until_out_of_memory(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rates = {(512, 4): 10.0, (512, 8): 30.0, (512, 16): 20.0, (1024, 4): 12.0}
    monkeypatch.setattr(
        throughput,
        "measure_runs",
        fake_measure_runs(lambda t, rows: measured(rates[t, rows]) if (t, rows) in rates else out_of_memory()),
    )
    records = tmp_path / "benchmarks.jsonl"
    assert run_throughput_benchmark(["model.context_length=512,1024"], PROTOCOL, records=records) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if line.endswith("1.00")]
    assert rows == [
        ["model.context_length=512", "8", "30", "50%", "1.00", "16", "1.00"],
        ["model.context_length=1024", "4", "12", "50%", "1.00", "4", "1.00"],
    ]
    assert len(records.read_text().splitlines()) == 6
    assert (tmp_path / "benchmark-throughput.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_max_batch_is_a_lower_bound_after_other_failures(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    late, broken = {"status": "time_out", "reason": "longer"}, {"status": "compiler", "reason": "g++ is missing"}
    for end, code in ((late, 0), (broken, 1)):
        monkeypatch.setattr(
            throughput, "measure_runs", fake_measure_runs(lambda _, rows, end=end: measured(10.0) if rows == 4 else end)
        )
        assert run_throughput_benchmark(["model=20m"], PROTOCOL, records=tmp_path / "records") == code
        assert "≥ 4" in capsys.readouterr().out


@pytest.mark.slow
def test_recipe_that_never_fits_does_not_stop_the_others(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(
        throughput,
        "measure_runs",
        fake_measure_runs(lambda t, rows: out_of_memory() if t == 1024 or rows > 4 else measured(10.0)),
    )
    overrides = ["model.context_length=1024,512"]
    assert run_throughput_benchmark(overrides, PROTOCOL, records=tmp_path / "records") == 1
    out = capsys.readouterr().out
    assert "model.context_length=1024  device_memory: out of memory" in out
    assert "model.context_length=512           4" in out


@pytest.mark.parametrize(
    ("override", "key"),
    [
        ("training.batch_tokens=4096", "training.batch_tokens"),
        ("experiment=full_batch", "trainer=full_batch"),
        ("runtime.processes=2", "runtime.processes=2"),
    ],
)
def test_unsupported_recipe_is_rejected_before_measuring(override: str, key: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"^{key}: "):
        run_throughput_benchmark([override], PROTOCOL, records=tmp_path / "records")
    assert not (tmp_path / "records").exists()


@pytest.mark.slow
def test_micro_batch_size_applies_per_packed_worker() -> None:
    training = replace_micro_batch_size(compose_config(["topology=packed4_awc"]), 8).training
    assert (training.micro_batch_size, training.batch_tokens) == (8, 4 * 8 * 1024)


@pytest.mark.slow
def test_real_runs_stop_at_the_memory_estimate(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = [word for word in SMALLEST if "batch_tokens" not in word]
    needed = estimate_run_memory(replace_micro_batch_size(compose_config(overrides), 8), "cpu")
    monkeypatch.setattr(throughput, "LARGEST_MEMORY_SHARE", needed / (read_total_memory(torch.device("cpu")) or 1))
    assert run_throughput_benchmark(overrides, PROTOCOL, records=tmp_path / "records") == 0
    out = capsys.readouterr().out
    assert "16 sequences: host_memory" in out and "8 sequences: " in out
