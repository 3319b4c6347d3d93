"""Count the launches, synchronizations and memory of training on the emulated GPU."""

from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

import torch
from torch._dynamo.utils import counters

from llama_c4.commands.main import main
from llama_c4.run.checks.estimate import estimate_run_memory
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.training_plan import Update
from tests.emulated_gpu.controls import get_variable
from tests.emulated_gpu.operators import stop_computing
from tests.tools.profiling.brief_training import train_briefly

COUNTED = ("launches", "waits", "replays", "faults")


def count_updates(num_updates: int, overrides: Sequence[str]) -> dict[str, Any]:
    """Train without computing values, and return the counters of each update and the peak memory."""
    stop_computing()
    skip_autotuning()
    config = compose_config(["data=markov", "runtime=gpu", *overrides])
    counts = {name: get_variable(name) for name in COUNTED}
    updates: list[dict[str, int]] = []

    def after(update: Update) -> None:
        updates.append({name: count.value for name, count in counts.items()})
        updates[-1]["graphs"] = counters["stats"]["unique_graphs"]
        for count in counts.values():
            count.value = 0

    train_briefly(config, build_runtime(config.runtime), num_updates, after)
    return {
        "updates": updates,
        "graph_breaks": sum(counters["graph_break"].values()),
        "peak_bytes": torch.cuda.max_memory_allocated(),
        "estimated_bytes": estimate_run_memory(config, "cuda"),
    }


def train_without_values(overrides: list[str]) -> int:
    """Prepare the data and run `llama-c4 train` without computing values. Return the exit code."""

    def make_up_validation_sums(_: object, sums: list[torch.Tensor]) -> None:
        sums[0].copy_(torch.tensor([[20.0], [1.0]]).expand_as(sums[0]))

    stop_computing()
    skip_autotuning()
    with patch("llama_c4.runtime.distributed.ranks.Ranks.all_reduce", make_up_validation_sums):
        return main(["prepare", *overrides]) or main(["train", *overrides])


def skip_autotuning() -> None:
    """Compile each Triton kernel for one block size, which no counter depends on."""
    from torch._inductor.runtime import triton_heuristics

    unique_configs = triton_heuristics.unique_configs
    triton_heuristics.unique_configs = lambda configs: unique_configs(configs)[:1]
