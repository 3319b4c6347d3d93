"""Train packed workers on several ranks, and compare the run with its simulation in one process."""

from pathlib import Path
from typing import Any

import torch

from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.runtime.distributed.ranks import Ranks
from tests.end_to_end.packed.runs import packed_overrides, result
from tests.end_to_end.runs import StopAt, final_parts, records

FLOAT64 = ["runtime.precision=float64", "logging.log_every=1", "runtime.sync_every=3"]


def build_overrides(cache: Path, runs: Path, name: str, topology: list[str], epochs: int = 2) -> list[str]:
    """Return the overrides of a float64 run with four workers. Those of `topology` take precedence."""
    overrides = [*packed_overrides(cache, runs, topology, epochs=epochs), *FLOAT64, "data.passes=2"]
    return [*overrides, *topology[1:], f"run.name={name}"]


def assert_close(actual: Any, expected: Any, path: str = "") -> None:
    """Assert that nested values agree to 1e-12."""
    if isinstance(expected, dict):
        assert actual.keys() == expected.keys(), path
        for key in expected:
            assert_close(actual[key], expected[key], f"{path}.{key}")
    elif isinstance(expected, list):
        assert len(actual) == len(expected), path
        for i, pair in enumerate(zip(actual, expected, strict=True)):
            assert_close(*pair, f"{path}[{i}]")
    elif isinstance(expected, float | torch.Tensor):
        actual, expected = (torch.as_tensor(value, dtype=torch.float64) for value in (actual, expected))
        torch.testing.assert_close(actual, expected, rtol=1e-12, atol=1e-12, msg=lambda text: f"{path}: {text}")
    else:
        assert actual == expected, path


def assert_same_records(folder: Path, simulation: Path) -> None:
    """Compare the records. Across ranks, only training records at the end of an epoch have the consensus distance."""
    actual, expected = records(folder), records(simulation)
    for row in (*actual, *expected):
        if row["kind"] == "train" and row["update"] % 5:
            row.pop("consensus_distance", None)
            row.pop("consensus_distance_nonfinite", None)
    assert_close(actual, expected, folder.name)


def assert_same_run(folder: Path, simulation: Path) -> None:
    assert_same_records(folder, simulation)
    for part in ("engine", "progress", "loader"):
        assert_close(final_parts(folder)[part], final_parts(simulation)[part], f"{folder.name}.{part}")
    assert result(folder).get("diverged_workers") == result(simulation).get("diverged_workers")


def train_each(ranks: Ranks, runs: list[tuple[list[str], int | None]]) -> list[int]:
    """Train each run, and stop it after the given number of rank 1's polls."""
    return [run_training(compose_config(args), stop=StopAt(polls if ranks.rank == 1 else None)) for args, polls in runs]
