"""Helpers for runs that start from a source. Every test runs in an empty directory, with its runs in `outputs`."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from llama_c4.config.identity import run_folder
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from tests.end_to_end.conftest import micro_overrides
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records

KEEP_EPOCHS = ["training.checkpoint_policy=interval", "run.name=parent"]
PARENT = Path("outputs/parent")
EPOCH_1 = f"{PARENT}/checkpoints/epoch-0001"


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def base(micro_cache: Path) -> list[str]:
    """The micro run: four epochs of five updates. The logging window of two updates spans the end of epoch 1."""
    return [*micro_overrides(micro_cache, Path("outputs")), "logging.progress=off"]


def fit(*overrides: str, stop_at: int | None = None) -> Path:
    """Train a run to its end, or until `stop_at` polls, and return its folder."""
    config = compose_config(["runtime.threads=1", "logging.progress=off", *overrides])
    assert run_training(config, stop=StopAt(stop_at)) == (0 if stop_at is None else 75)
    return run_folder(config)


def assert_continues(branch: Path, whole: Path, update: int) -> None:
    """Assert that a branch has the final state of an uninterrupted run, and exactly its records after `update`."""
    assert_same(final_parts(branch), final_parts(whole))
    actual, expected = ([row for row in records(run) if row["kind"] != "dynamics_time"] for run in (branch, whole))
    assert actual == [row for row in expected if row["update"] > update]


def hash_files(folder: Path) -> dict[Path, tuple[str, int]]:
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {path: (hashlib.sha256(path.read_bytes()).hexdigest(), path.stat().st_mtime_ns) for path in files}
