"""`-m hydra/launcher=packed`: diverging runs and signals. `tests/combinations` compares its results."""

import json
import signal
from pathlib import Path

import pytest

from tests.command_line import Command, Start
from tests.end_to_end.runs import records
from tests.micro_run import micro_overrides

FIFTY_UPDATES = ["training.total_tokens=6400", "training.epoch_tokens=3200", "training.micro_batch_size=8"]
PACKED = ["-m", "hydra/launcher=packed"]


def sweep(cache: Path, runs: Path, *extra: str) -> list[str]:
    return [*(o for o in micro_overrides(cache, runs) if not o.startswith("run.name=")), *FIFTY_UPDATES, *extra]


@pytest.mark.slow
def test_diverging_lane_is_reported_and_the_others_finish(micro_cache: Path, tmp_path: Path, train: Command) -> None:
    done = train(*PACKED, *sweep(micro_cache, tmp_path, "optim.lr=1e-3,1e30,2e-3", "run.name=r-${optim.lr}"))
    assert done.returncode == 1 and "1 of 3 jobs failed" in done.stderr and "job 1 (optim.lr=1e+30)" in done.stderr
    states = {run.name: json.loads((run / "status.json").read_text())["state"] for run in tmp_path.iterdir()}
    assert states == {"r-0.001": "finished", "r-1e+30": "diverged", "r-0.002": "finished"}
    assert "Traceback" not in done.stderr


@pytest.mark.release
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
