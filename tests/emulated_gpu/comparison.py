"""Train toy runs on GPUs and on the CPU, and compare their losses.

The GPUs are real if this machine has enough of them, and emulated otherwise.
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from llama_c4.config.schema import RunConfig
from llama_c4.run.compose import compose_config
from llama_c4.run.replica import Replica
from llama_c4.run.train import run_training
from tests.command_line import quiet_environment
from tests.end_to_end.runs import StopAt, records
from tests.micro_run import SHAPE
from tests.warm_start import Started, WarmStart

TOLERANCES = {"float32": 1e-6, "bfloat16": 2e-4}
"""The largest relative difference of a loss from the CPU's."""
TOY = [
    *("runtime.threads=1", "runtime.compile=false", "runtime.precision=float32", "logging.progress=off"),
    *("training.batch_tokens=128", "training.micro_batch_size=4", "lr_schedule.warmup_steps=1", "logging.log_every=1"),
    *("training.total_tokens=null", "training.epoch_tokens=null", "evaluation.subset_blocks=8"),
    *("training.tokens_per_parameter=null", "training.epoch_tokens_per_parameter=null"),
    *("training.total_updates=4", "training.epoch_updates=4", "evaluation.batch_size=32", "evaluation.samples=0"),
]
"""Four updates of 8 sequences, in two micro-batches."""
SIZES = ["model.vocab_size=320", "model.context_length=16"]
LLAMA = [*SHAPE, *SIZES, "model.init_std=0.3"]  # large weights, so that every layer affects the loss
CUSTOM = ["model=custom", *SIZES]

Gpus = Callable[[int], WarmStart]


def train(config: RunConfig, stops: bool = False) -> int:
    """Train in this process. Check that a rank uses only its own GPU, and that requested graphs are replayed.

    Args:
        stops: Request a stop after the first optimizer step of this attempt.
    """
    graph, stop = torch.cuda.CUDAGraph, StopAt(None)

    def request_stop(*_: object) -> None:
        if execute.called:  # earlier steps belong to the checks of a custom optimizer
            stop.k = 0

    with (
        patch.object(Replica, "execute", autospec=True, side_effect=Replica.execute) as execute,
        register_optimizer_step_post_hook(request_stop) if stops else nullcontext(),
        patch.object(graph, "replay", autospec=True, side_effect=graph.replay) as replay,
    ):
        code = run_training(config, stop=stop)
    if config.runtime.device == "cuda":
        used = [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]
        assert used == [int(os.environ["LOCAL_RANK"])] and torch.cuda.max_memory_allocated() > 0
        assert replay.called == config.runtime.cuda_graph
    return code


def train_on_cpu(overrides: Sequence[str], *, stops: bool = False) -> int:
    return train(compose_config([*overrides, "runtime.device=cpu", "runtime.cuda_graph=false"]), stops)


def train_on_gpus(
    server: WarmStart, size: int, overrides: Sequence[str], *, stops: bool = False, function: Callable[..., int] = train
) -> list[Started]:
    """Train on `size` GPUs, and return the ranks once all have finished or one has crashed."""
    config = compose_config([*overrides, "runtime.device=cuda"])
    if stops:
        function = partial(function, stops=True)
    ranks = [
        server.start_function(function, config, environment=quiet_environment() | variables)
        for variables in server.build_rank_variables(size)
    ]
    while None in (codes := [rank.poll() for rank in ranks]) and set(codes) <= {None, 0, StopAt.exit_code}:
        time.sleep(0.01)
    return ranks


def assert_exit(ranks: Sequence[Started], code: int = 0) -> None:
    assert [rank.poll() for rank in ranks] == [code] * len(ranks), "\n".join(rank.output()[1] for rank in ranks)


def measure_difference(run: Path, reference: Path) -> float:
    """Return the largest relative difference between the training and validation losses of two runs."""
    actual, expected = (
        [(row["kind"], row["loss"]) for row in records(folder) if row.get("loss") is not None]
        for folder in (run, reference)
    )
    assert [kind for kind, _ in actual] == [kind for kind, _ in expected] and len(expected) > 4
    difference = np.max([abs(a / b - 1) for (_, a), (_, b) in zip(actual, expected, strict=True)])
    print(f"largest relative difference: {difference:.1e}")
    return difference
