"""Overrides and helpers for end-to-end tests of the micro run with packed workers."""

import json
from pathlib import Path
from typing import Any

from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.end_to_end.runs import StopAt
from tests.micro_run import micro_overrides

GOSSIP = ["topology=packed4_awc"]
ADAPTIVE = ["topology.adaptive_consensus={start_frac:0.5,p:1}"]
IDENTITY = ["topology=identity"]
SEPARATE = [*IDENTITY, "topology.num_workers=3", "topology.streams=separate", "runtime.seed=[42,5,42]"]


def packed_overrides(cache: Path, runs: Path, topology: list[str], *, workers: int = 4, epochs: int = 4) -> list[str]:
    """Return the overrides of the micro run with packed workers, in the folder `runs/micro`.

    Each worker gets 2 blocks per update and 9 per epoch, so an epoch has 5 updates, the last with 1 block per worker.
    """
    splits = 1 if "topology=identity" in topology else workers
    has_size = any(override.startswith("topology.num_workers") for override in topology)
    size = [] if has_size else [f"topology.num_workers={workers}"]
    budget = [
        f"training.batch_tokens={32 * splits}",
        "training.micro_batch_size=2",
        f"training.epoch_tokens={144 * splits}",
        f"training.total_tokens={144 * splits * epochs}",
        "evaluation.batch_size=64",  # one batch per model, so that a frequently stopped run can finish its evaluation
    ]
    return [*micro_overrides(cache, runs), *topology, *size, *budget, "logging.progress=off"]


def run(overrides: list[str], *, stop_at: int | None = None) -> tuple[int, int]:
    """Train, stopping after `stop_at` polls. Return the exit code and the number of stop polls."""
    stop = StopAt(stop_at)
    return run_training(compose_config(overrides), stop=stop), stop.asked


def rows(run_dir: Path, kind: str | None = None) -> list[dict[str, Any]]:
    """Read a run's records, including timings, optionally of one kind only."""
    parsed = [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]
    return [row for row in parsed if kind in (None, row["kind"])]


def result(run_dir: Path) -> dict[str, Any]:
    return json.loads((run_dir / "result.json").read_text())
