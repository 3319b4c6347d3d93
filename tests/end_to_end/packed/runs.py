"""The micro run with packed workers: overrides for tests of the whole way."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from llama_c4.config.compose import compose_config
from llama_c4.run.train import run_training
from tests.end_to_end.conftest import micro_overrides
from tests.end_to_end.runs import StopAt

GOSSIP = ["topology=packed4_awc"]
ADAPTIVE = ["topology.adaptive_consensus={start_frac:0.5,p:1}"]
IDENTITY = ["topology=identity"]
SEPARATE = [*IDENTITY, "topology.num_workers=3", "topology.streams=separate", "runtime.seed=[42,5,42]"]


def packed_overrides(cache: Path, runs: Path, topology: list[str], *, workers: int = 4) -> list[str]:
    """The micro run with packed workers, in the folder `runs/micro`.

    A worker has 2 blocks of every update. An epoch has 18 blocks for each, so that with split streams it ends with a
    shortened update of 1 block for each where there are 4 workers: 20 updates in 4 epochs.
    """
    shares = 1 if "topology=identity" in topology else workers
    size = (
        [] if any(word.startswith("topology.num_workers") for word in topology) else [f"topology.num_workers={workers}"]
    )
    budget = [
        f"training.batch_tokens={32 * shares}",
        "training.micro_batch_size=2",
        f"training.epoch_tokens={144 * shares}",
        f"training.total_tokens={576 * shares}",
        "evaluation.batch_size=64",  # the whole split is one batch a model: a run that is stopped often gets it done
    ]
    return [*micro_overrides(cache, runs), *topology, *size, *budget, "logging.progress=off"]


def run(overrides: list[str], *, stop_at: int | None = None) -> tuple[int, int]:
    """Exit code, and how often the run asked whether to stop."""
    stop = StopAt(stop_at)
    return run_training(compose_config(overrides), stop=stop), stop.asked


def rows(run_dir: Path, kind: str | None = None) -> list[dict[str, Any]]:
    """The records of a run as they are written, of one kind or all."""
    found = [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]
    return [row for row in found if kind in (None, row["kind"])]


def result(run_dir: Path) -> dict[str, Any]:
    return json.loads((run_dir / "result.json").read_text())
