"""`-m hydra/launcher=packed`: a grid in one process is the grid one after another."""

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


def sweep(cache: Path, runs: Path, *more: str) -> list[str]:
    return [*(o for o in micro_overrides(cache, runs) if not o.startswith("run.name=")), *FIFTY_UPDATES, *more]


@pytest.mark.slow
def test_eight_lanes_are_the_eight_runs(micro_cache: Path, tmp_path: Path, train: Command) -> None:
    together = train(*PACKED, *sweep(micro_cache, tmp_path / "packed", *GRID))
    one_by_one = train("-m", *sweep(micro_cache, tmp_path / "alone", *GRID))
    assert together.returncode == one_by_one.returncode == 0, together.stderr + one_by_one.stderr
    assert "8 runs in 1 pack of 8" in together.stdout
    names = sorted(run.name for run in (tmp_path / "alone").iterdir())
    assert names == sorted(run.name for run in (tmp_path / "packed").iterdir()) and len(names) == 8
    for name in names:
        found, expected = records(tmp_path / "packed" / name), records(tmp_path / "alone" / name)
        assert [row["kind"] for row in found] == [row["kind"] for row in expected]
        assert [row["update"] for row in found] == [row["update"] for row in expected]
        assert [row["loss"] for row in found] == pytest.approx([row["loss"] for row in expected], abs=1e-4)


@pytest.mark.slow
def test_a_diverging_lane_is_named_and_the_others_finish(micro_cache: Path, tmp_path: Path, train: Command) -> None:
    done = train(*PACKED, *sweep(micro_cache, tmp_path, "optim.lr=1e-3,1e30,2e-3", "run.name=r-${optim.lr}"))
    assert done.returncode == 1 and "1 of 3 jobs failed" in done.stderr and "job 1 (optim.lr=1e+30)" in done.stderr
    states = {run.name: json.loads((run / "status.json").read_text())["state"] for run in tmp_path.iterdir()}
    assert states == {"r-0.001": "finished", "r-1e+30": "diverged", "r-0.002": "finished"}
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_a_signal_stops_a_pack_and_the_same_command_finishes_it(
    micro_cache: Path, tmp_path: Path, start: Start, train: Command
) -> None:
    words = [*PACKED, *sweep(micro_cache, tmp_path / "packed", "optim.lr=1e-3,2e-3", "run.name=r-${optim.lr}")]
    process = start(*words, pauses_at=tmp_path / "packed" / "r-0.001" / "best.json")
    process.until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75
    assert train(*words).returncode == 0
    whole = [*PACKED, *sweep(micro_cache, tmp_path / "whole", "optim.lr=1e-3,2e-3", "run.name=r-${optim.lr}")]
    assert train(*whole).returncode == 0
    for name in ("r-0.001", "r-0.002"):
        assert records(tmp_path / "packed" / name) == records(tmp_path / "whole" / name)


def test_a_launcher_that_does_not_exist_is_refused(micro_cache: Path, tmp_path: Path, train: Command) -> None:
    refused = train("-m", "hydra/launcher=unknown", *sweep(micro_cache, tmp_path, "optim.lr=1e-3,2e-3"))
    assert refused.returncode == 2
    assert "hydra/launcher=unknown" in refused.stderr and "packed" in refused.stderr
