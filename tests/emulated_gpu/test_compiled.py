"""Compiled bfloat16 runs, the default on GPUs, give the losses of an eager CPU run."""

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import torch
from torch._dynamo.utils import counters

from llama_c4.config.schema import RunConfig
from llama_c4.model.ops.tiling import CHUNK_ROWS, SOFTMAX_ROWS
from llama_c4.run.compose import compose_config
from tests.emulated_gpu.comparison import LLAMA, TOLERANCES, Gpus, assert_exit, measure_difference, train, train_on_gpus
from tests.emulated_gpu.machine import EmulatedGpus
from tests.end_to_end.extensions.ported_loop import train_plain_loop, update_with_muon
from tests.end_to_end.runs import final_parts, records

pytestmark = pytest.mark.slow

OVERRIDES = [
    *(*LLAMA, "model.init_std=0.02", "runtime.precision=bfloat16", "runtime.loss=chunked"),
    *("training.total_updates=6", "training.epoch_updates=6"),
]


@pytest.fixture(scope="module")
def emulated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmulatedGpus]:
    """Emulated GPUs with Triton's interpreter, which must be selected before Triton is imported."""
    with EmulatedGpus(tmp_path_factory.mktemp("interpreted"), TRITON_INTERPRET="1") as emulated:
        yield emulated


def train_compiled(config: RunConfig, min_graphs: int = 2) -> int:
    if os.environ.get("TRITON_INTERPRET") == "1":
        from tests.emulated_gpu.interpreter import interpret_triton

        interpret_triton()
    CHUNK_ROWS["cuda"] = SOFTMAX_ROWS["cuda"] = 64  # only full chunks take the compiled softmax
    code = train(config)
    assert counters["stats"]["unique_graphs"] >= min_graphs
    return code


@pytest.mark.parametrize(("size", "has_graph"), [(2, False), (1, True)], ids=["DDP", "CUDA graph"])
def test_losses_match_the_cpu(
    size: int, has_graph: bool, gpus: Gpus, toy: list[str], reference: Callable[..., Path], tmp_path: Path
) -> None:
    overrides = [*toy, *OVERRIDES, "runtime.compile=true", f"runtime.cuda_graph={has_graph}"]
    ranks = train_on_gpus(gpus(size), size, overrides, function=train_compiled)
    assert_exit(ranks)
    assert "Warning:" not in ranks[0].output()[1]
    assert measure_difference(tmp_path / "run", reference(*OVERRIDES)) <= TOLERANCES["bfloat16"]


@pytest.mark.release
def test_losses_with_a_compiled_auxiliary_loss_match_the_cpu(
    gpus: Gpus, toy: list[str], reference: Callable[..., Path], tmp_path: Path
) -> None:
    overrides = [override for override in OVERRIDES if override != "runtime.loss=chunked"]
    overrides += ["+aux_losses.z._target_=tests.end_to_end.extensions.plugins.z_loss", "+aux_losses.z.weight=0.1"]
    train_one_graph = partial(train_compiled, min_graphs=1)
    ranks = train_on_gpus(gpus(2), 2, [*toy, *overrides, "runtime.compile=true"], function=train_one_graph)
    assert_exit(ranks)
    assert "eager mode" not in "".join(ranks[0].output())
    assert measure_difference(tmp_path / "run", reference(*overrides)) <= TOLERANCES["bfloat16"]


def test_a_momentum_warmup_of_muon_equals_a_plain_loop(gpus: Gpus, toy: list[str], tmp_path: Path) -> None:
    overrides = [*toy, *OVERRIDES, "optim=muon", "optim.lr=0.02", "optim.grad_clip=null", "data.shuffle_blocks=false"]
    overrides += ["lr_schedule=constant", "lr_schedule.warmup_steps=0", "runtime.precision=float32"]
    overrides += ["+callbacks.w={_target_:tests.end_to_end.extensions.edits.MomentumWarmup,affects_training:true}"]
    assert_exit(train_on_gpus(gpus(1), 1, [*overrides, "runtime.compile=true"], function=train_compiled))

    config = compose_config([*overrides, "runtime.device=cpu", "runtime.precision=float64"])
    weights, losses = train_plain_loop(config, partial(update_with_muon, config.optim))
    assert [row["loss"] for row in records(tmp_path / "run") if row["kind"] == "train"] == pytest.approx(
        losses, rel=1e-6
    )
    actual = final_parts(tmp_path / "run")["engine"]["model"]
    torch.testing.assert_close(actual, dict(weights), rtol=0, atol=1e-4, check_dtype=False, check_device=False)
