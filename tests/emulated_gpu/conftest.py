"""Fixtures that count a GPU's launches, synchronizations and memory, and that compare its values with the CPU's."""

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.commands.main import main
from tests.emulated_gpu.comparison import TOY, Gpus, train_on_cpu
from tests.emulated_gpu.counting import count_updates
from tests.emulated_gpu.machine import EmulatedGpus
from tests.micro_run import text_overrides


@pytest.fixture(scope="session")
def trained(emulated: EmulatedGpus) -> Callable[..., dict[str, Any]]:
    """`trained(num_updates, overrides)` returns the result of `count_updates`, cached for the session."""
    return cache(lambda num_updates, overrides: emulated.call(count_updates, num_updates, overrides.split()))


@pytest.fixture
def gpus(request: pytest.FixtureRequest) -> Gpus:
    """`gpus(size)` returns a fork server with that many GPUs: real ones if this machine has them, else emulated."""
    return lambda size: request.getfixturevalue("warm" if torch.cuda.device_count() >= size else "emulated")


@pytest.fixture(scope="session")
def toy_data(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Overrides that select a prepared cache of short documents."""
    folder = tmp_path_factory.mktemp("documents")
    overrides = text_overrides(folder / "corpus", folder / "cache", folder / "runs")
    assert main(["prepare", *overrides, "training.total_tokens=1024"]) == 0
    return [override for override in overrides if override.startswith("data")]


@pytest.fixture
def toy(toy_data: list[str], tmp_path: Path) -> list[str]:
    """Overrides of the toy run in `tmp_path/run`, without a model."""
    return [*TOY, *toy_data, f"run.output_dir={tmp_path}", "run.name=run"]


@pytest.fixture(scope="session")
def reference(toy_data: list[str], tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Path]:
    """`reference(*overrides)` trains the toy run in one CPU process and returns its folder, cached for the session."""

    @cache
    def run(*overrides: str) -> Path:
        folder = tmp_path_factory.mktemp("cpu")
        assert train_on_cpu([*TOY, *toy_data, *overrides, f"run.output_dir={folder}", "run.name=run"]) == 0
        return folder / "run"

    return run
