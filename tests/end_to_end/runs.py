"""Helpers that stop runs and compare them by their records (without timings) and final checkpoint."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch

from llama_c4.config.schema import RunConfig
from llama_c4.run.pack import run_pack
from llama_c4.run.train import run_training
from llama_c4.training_plan import Progress

TIMES = (
    *("seconds", "targets_per_second", "elapsed_targets_per_second", "flops_per_second", "mfu"),
    *("training_seconds", "elapsed_seconds", "wait_seconds"),
)
MEMORY = ("peak_memory_bytes",)


class StopAt:
    """A stop request that fires after `k` polls, or never if `k` is None. Varying `k` covers every stop point."""

    exit_code = 75

    def __init__(self, k: int | None) -> None:
        self.k, self.asked = k, 0

    @property
    def requested(self) -> bool:
        self.asked += 1
        return self.k is not None and self.asked > self.k

    @property
    def reason(self) -> str | None:
        return "a test" if self.requested else None


def train_until(config: RunConfig, sequences: int | None) -> int:
    """Train, and request a stop once this many sequences are done. Ranks poll too irregularly for `StopAt` alone."""
    stop, advance = StopAt(None), Progress.advance

    def advance_and_check(progress: Progress, count: int) -> None:
        advance(progress, count)
        if progress.sequences == sequences:
            stop.k = 0

    with patch.object(Progress, "advance", advance_and_check):
        return run_training(config, stop=stop)


def train_pack(jobs: Any, **options: Any) -> dict[str, int]:
    """Train a pack, and return label → exit code."""
    return {label: outcome.exit_code for label, outcome in run_pack(jobs, **options).items()}


def records(run_dir: Path) -> list[dict[str, Any]]:
    rows = [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]
    return [{k: v for k, v in row.items() if k not in TIMES + MEMORY} for row in rows]


def final_parts(run_dir: Path) -> dict[str, Any]:
    """Load the parts of final.pt that must not depend on how often the run was stopped."""
    parts = torch.load(run_dir / "final.pt", weights_only=True)["parts"]
    return {name: parts[name] for name in ("engine", "progress", "loader", "rng")}


def assert_same(a: Any, b: Any, path: str = "state") -> None:
    """Assert that two nested states are bitwise equal."""
    assert type(a) is type(b), path
    if isinstance(a, torch.Tensor):
        assert torch.equal(a, b), path
    elif isinstance(a, dict):
        assert a.keys() == b.keys(), path
        for key in a:
            assert_same(a[key], b[key], f"{path}.{key}")
    elif isinstance(a, list | tuple):
        assert len(a) == len(b), path
        for i, (x, y) in enumerate(zip(a, b, strict=True)):
            assert_same(x, y, f"{path}[{i}]")
    else:
        assert a == b, path
