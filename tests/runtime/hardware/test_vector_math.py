"""MKL's first vector-math call must have one thread."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

import llama_c4
from llama_c4.model.llama import Llama, build_llama_config
from llama_c4.results.runs.run_summary import read_run
from llama_c4.run.train import run_training
from tests.end_to_end.runs import StopAt, assert_same, final_parts, records
from tests.micro_run import micro_overrides
from tests.tiny_speedrun import tiny_speedrun

VECTOR_MATH = {"cos", "sin", "tan", "exp", "log", "log2", "log10", "sqrt", "tanh", "erf", "erfinv"}


class VectorMathCalls(TorchDispatchMode):
    """Records the number of elements of each call that torch would pass to MKL."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: list[int] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.overloadpacket.__name__.removesuffix("_") in VECTOR_MATH and args[0].device.type == "cpu":
            self.sizes.append(args[0].numel())
        return func(*args, **(kwargs or {}))


class Sinusoidal(nn.Module):
    """A custom model whose constructor computes a table."""

    def __init__(self, vocab_size: int, context_length: int) -> None:
        super().__init__()
        self.logits = nn.Embedding(vocab_size, vocab_size)
        self.register_buffer("table", torch.arange(float(context_length)).sin())

    def forward(self, tokens: Tensor) -> Tensor:
        return self.logits(tokens) * self.table[: tokens.shape[-1], None]


def tiny_llama() -> Llama:
    sizes = {"num_layers": 1, "hidden_size": 16, "num_heads": 2, "intermediate_size": 32}
    return Llama(build_llama_config(vocab_size=64, context_length=16, **sizes))


@pytest.mark.parametrize("construct", [tiny_llama, tiny_speedrun])
def test_first_call_of_a_directly_constructed_model_has_one_element(construct: Callable[[], nn.Module]) -> None:
    with VectorMathCalls() as calls:
        construct()(torch.zeros(2, 16, dtype=torch.long))
    assert calls.sizes[0] == 1 < max(calls.sizes)


@pytest.mark.slow
@pytest.mark.parametrize("is_custom", [False, True])
def test_first_call_of_a_run_has_one_element(is_custom: bool, micro_cache: Path, tmp_path: Path) -> None:
    overrides = [*micro_overrides(micro_cache, tmp_path), "training.total_tokens=560"]
    if is_custom:
        shape = ("model.num_", "model.hidden_size", "model.intermediate_size")
        overrides = [override for override in overrides if not override.startswith(shape)]
        overrides.append(f"model._target_={__name__}.Sinusoidal")
    with VectorMathCalls() as calls:
        llama_c4.train(llama_c4.compose(*overrides))
    assert calls.sizes[0] == 1 < max(calls.sizes)


@pytest.mark.slow
def test_run_with_two_threads_resumes_exactly(micro_cache: Path, tmp_path: Path) -> None:
    # torch divides an elementwise operation among threads above 32,768 elements, and `cos` above 2,048. Here the
    # matrices and activations have at least 65,536, and RoPE's table has 8,192 angles.
    shape = ["model.hidden_size=256", "model.intermediate_size=256", "model.context_length=128"]
    budget = ["training.batch_tokens=512", "training.total_tokens=2048", "training.epoch_tokens=2048"]
    machine = ["training.micro_batch_size=2", "runtime.threads=2", "evaluation.subset_blocks=2", "evaluation.samples=0"]
    overrides = [*micro_overrides(micro_cache, tmp_path), *shape, *budget, *machine]
    whole = llama_c4.train(llama_c4.compose(*overrides, "run.name=whole"))

    config = llama_c4.compose(*overrides)
    assert run_training(config, stop=StopAt(2)) == 75
    assert 0 < read_run(tmp_path / "micro").update < 4
    resumed = llama_c4.train(config)
    assert read_run(resumed).environment["threads"] == 2
    assert_same(final_parts(resumed), final_parts(whole))
    assert records(resumed) == records(whole)
