"""`-m hydra/launcher=packed`: a grid trained in one process matches the same grid trained sequentially."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest

from tests.end_to_end.conftest import Command, Start, micro_overrides
from tests.end_to_end.runs import records

GRID = ["optim.lr=1e-3,4e-3", "optim.weight_decay=0,0.1", "runtime.seed=1,2"]
FIFTY_UPDATES = ["training.total_tokens=6400", "training.epoch_tokens=3200", "training.micro_batch_size=8"]
PACKED = ["-m", "hydra/launcher=packed"]


def sweep(cache: Path, runs: Path, *extra: str) -> list[str]:
    return [*(o for o in micro_overrides(cache, runs) if not o.startswith("run.name=")), *FIFTY_UPDATES, *extra]


@pytest.mark.slow
def test_packed_sweep_matches_sequential_sweep(micro_cache: Path, tmp_path: Path, train: Command) -> None:
    together = train(*PACKED, *sweep(micro_cache, tmp_path / "packed", *GRID))
    one_by_one = train("-m", *sweep(micro_cache, tmp_path / "alone", *GRID))
    assert together.returncode == one_by_one.returncode == 0, together.stderr + one_by_one.stderr
    assert "8 runs in 1 pack of 8" in together.stdout
    names = sorted(run.name for run in (tmp_path / "alone").iterdir())
    assert names == sorted(run.name for run in (tmp_path / "packed").iterdir()) and len(names) == 8
    for name in names:
        actual, expected = records(tmp_path / "packed" / name), records(tmp_path / "alone" / name)
        assert [row["kind"] for row in actual] == [row["kind"] for row in expected]
        assert [row["update"] for row in actual] == [row["update"] for row in expected]
        assert [row["loss"] for row in actual] == pytest.approx([row["loss"] for row in expected], abs=1e-4)


@pytest.mark.slow
def test_diverging_lane_is_reported_and_the_others_finish(micro_cache: Path, tmp_path: Path, train: Command) -> None:
    done = train(*PACKED, *sweep(micro_cache, tmp_path, "optim.lr=1e-3,1e30,2e-3", "run.name=r-${optim.lr}"))
    assert done.returncode == 1 and "1 of 3 jobs failed" in done.stderr and "job 1 (optim.lr=1e+30)" in done.stderr
    states = {run.name: json.loads((run / "status.json").read_text())["state"] for run in tmp_path.iterdir()}
    assert states == {"r-0.001": "finished", "r-1e+30": "diverged", "r-0.002": "finished"}
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_sigterm_stops_a_pack_and_the_same_command_resumes_it(
    micro_cache: Path, tmp_path: Path, start: Start, train: Command
) -> None:
    args = [*PACKED, *sweep(micro_cache, tmp_path / "packed", "optim.lr=1e-3,2e-3", "run.name=r-${optim.lr}")]
    process = start(*args, pauses_at=tmp_path / "packed" / "r-0.001" / "best.json")
    process.wait_until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75
    assert train(*args).returncode == 0
    whole = [*PACKED, *sweep(micro_cache, tmp_path / "whole", "optim.lr=1e-3,2e-3", "run.name=r-${optim.lr}")]
    assert train(*whole).returncode == 0
    for name in ("r-0.001", "r-0.002"):
        assert records(tmp_path / "packed" / name) == records(tmp_path / "whole" / name)


@pytest.mark.slow
def test_unknown_launcher_is_rejected(micro_cache: Path, tmp_path: Path, train: Command) -> None:
    rejected = train("-m", "hydra/launcher=unknown", *sweep(micro_cache, tmp_path, "optim.lr=1e-3,2e-3"))
    assert rejected.returncode == 2
    assert "hydra/launcher=unknown" in rejected.stderr and "packed" in rejected.stderr
