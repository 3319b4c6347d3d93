"""A minimal packed-workers benchmark: all candidates train on the same sequences and are recorded."""

import json
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.run.compose import compose_config
from llama_c4.tools.profiling.cli import format_table
from llama_c4.tools.profiling.figures import render_packed_figure
from llama_c4.tools.profiling.interleave import Result
from llama_c4.tools.profiling.packed_workers import (
    build_candidates,
    build_columns,
    replace_num_workers,
    run_packed_benchmark,
)
from llama_c4.tools.profiling.protocol import TimingProtocol
from tests.linux import needs_linux
from tests.micro_run import DATA, SHAPE

SMALLEST = [*SHAPE, *DATA, "topology=packed4_awc", "training.batch_tokens=192", "training.micro_batch_size=3"]
SMALLEST += ["optim.lr=0.05", "lr_schedule.warmup_steps=1", "runtime.device=cpu", "runtime.threads=1"]


@pytest.mark.slow
@needs_linux
def test_packed_and_sequential_workers_match_and_are_recorded(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    records, profile = tmp_path / "outputs/benchmarks.jsonl", tmp_path / "profile"
    protocol = TimingProtocol(warmup=1, windows=2, updates=2, use_real_data=False, limit_seconds=600)
    assert run_packed_benchmark(SMALLEST, protocol, num_workers=[3], records=records, profile=profile) == 0
    rows = {row["candidate"]: row for row in map(json.loads, records.read_text().splitlines())}
    assert list(rows) == ["packed", "sequential", "synchronous"]
    for name, row in rows.items():
        assert (row["benchmark"], row["num_workers"], row["status"]) == ("packed", 3, "measured")
        assert len(row["windows"]) == 2 and row["peak_memory_bytes"] > 100 * 2**20
        assert row["losses"][0] == pytest.approx(rows["packed"]["losses"][0], rel=1e-5)
        # ^ the same weights and sequences
        parts = row["part_seconds"]
        assert min(parts[part] for part in ("forward_backward", "clip", "optimizer")) > 0
        assert (parts["mix"] > 0) == (name != "synchronous")
        trace = json.loads((profile / "3-workers" / name / "trace.json").read_text())["traceEvents"]
        assert {"forward_backward", "optimizer"} < {event["name"] for event in trace}
    assert rows["sequential"]["losses"] == pytest.approx(rows["packed"]["losses"], rel=1e-4)  # and the same mixing
    assert rows["synchronous"]["losses"][-1] != pytest.approx(rows["packed"]["losses"][-1], rel=1e-4)
    assert format_table(build_columns(rows), rows) in capsys.readouterr().out
    assert records.with_name("benchmark-packed.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_table_shows_median_speedup_and_failures() -> None:
    def measured(rates: list[float], loss: float) -> Result:
        parts = dict.fromkeys(("forward_backward", "clip", "mix", "optimizer", "rest"), 0.001)
        fields = {"status": "measured", "targets_per_second": 50, "peak_memory_bytes": 2**20, "part_seconds": parts}
        return fields | {"windows": rates, "losses": [9.0, loss], "warmup": 1, "updates": 1, "batch_tokens": 100}

    rows = {"packed": measured([100, 50, 25], 1.5), "sequential": measured([50, 50, 8], 1.25)}
    rows["synchronous"] = {"status": "device_memory", "reason": "too large"}
    _, packed, sequential, synchronous = (line.split() for line in format_table(build_columns(rows), rows).splitlines())
    assert packed == ["packed", "50", "1.00x", *["1.00"] * 5, "1", "1.50000"]
    assert sequential[:3] == ["sequential", "50", "2.00x"]
    assert " ".join(synchronous) == "synchronous device_memory: too large"

    rows["packed"] |= {"part_seconds": None, "updates": 2}  # a CUDA graph, whose windows hold more updates
    packed = format_table(build_columns(rows), rows).splitlines()[1].split()
    assert packed == ["packed", "50", "1.00x", *["–"] * 5, "1", "9.00000"]
    assert render_packed_figure({4: rows}).startswith(b"\x89PNG")


@pytest.mark.slow
def test_changing_worker_count_keeps_the_global_batch() -> None:
    config = compose_config(SMALLEST)
    assert [replace_num_workers(config, n).training.micro_batch_size for n in (1, 2, 4)] == [12, 6, 3]
    with pytest.raises(ConfigError, match=r"(?s)192.*topology\.num_workers"):
        replace_num_workers(config, 8)
    with pytest.raises(ConfigError, match=r"topology\.num_workers=5000: .* less than or equal to 1024"):
        replace_num_workers(config, 5000)
    with pytest.raises(ConfigError, match=r"topology\.streams=shared"):
        replace_num_workers(compose_config([*SHAPE, "topology=identity", "training.batch_tokens=192"]), 4)


@pytest.mark.parametrize(("overrides", "expected"), [([], True), (["runtime.batch_workers=false"], False)])
def test_packed_workers_are_batched_unless_overridden(overrides: list[str], expected: bool) -> None:
    config = compose_config([*SMALLEST, *overrides])
    assert build_candidates(config, profile=None)["packed"].config.runtime.batch_workers is expected
