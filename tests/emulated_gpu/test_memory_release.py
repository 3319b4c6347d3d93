"""Runs in one process do not keep the GPU memory of earlier runs."""

import gc
from collections.abc import Sequence
from unittest.mock import patch

import pytest
import torch

import llama_c4
from llama_c4.commands.main import main
from llama_c4.run.replica import Replica
from tests.emulated_gpu.comparison import LLAMA
from tests.emulated_gpu.machine import EmulatedGpus

pytestmark = pytest.mark.slow

SHORT = ["training.total_updates=1", "training.epoch_updates=1", "evaluation.full_at_end=false", "run.name=null"]
FAILING_SEEDS = (3, 11)


def measure_runs(overrides: Sequence[str]) -> tuple[list[int], int]:
    """Train a sweep of eleven runs, of which two fail, and then one run through the Python API.

    Returns:
        The allocated bytes after each run's last update, and after the API has returned.
    """
    gc.disable()  # as if the runs were too short to trigger a collection
    allocated = []
    finish = Replica.finish

    def measure_and_finish(replica: Replica) -> int:
        allocated.append(torch.cuda.memory_allocated())
        if replica.config.runtime.seed in FAILING_SEEDS:
            raise torch.OutOfMemoryError("simulated")
        return finish(replica)

    with patch.object(Replica, "finish", measure_and_finish):
        assert main(["train", "-m", *overrides, "runtime.seed=range(1,12)"]) == 1
        llama_c4.train(llama_c4.compose(*overrides, "runtime.seed=12"))
    return allocated, torch.cuda.memory_allocated()


def test_twelve_runs_end_with_the_memory_of_the_first(emulated: EmulatedGpus, toy: list[str]) -> None:
    replaced_keys = {override.partition("=")[0] for override in SHORT}
    kept = [override for override in toy if override.partition("=")[0] not in replaced_keys]
    overrides = [*kept, *LLAMA, *SHORT, "runtime.cuda_graph=true"]  # its warm-up runs on a stream with a workspace
    allocated, allocated_at_end = emulated.call(measure_runs, overrides)
    assert allocated == [allocated[0]] * 12
    assert allocated_at_end < allocated[0]
