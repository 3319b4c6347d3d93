"""The counted FLOPs of user code match counts by hand, and an incomplete count is marked as an estimate."""

import random
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from llama_c4.model.family import get_family
from llama_c4.model.llama import Llama
from llama_c4.run.build import build_run_model
from llama_c4.run.checks import flops as flop_counting
from llama_c4.run.checks.flops import count_flops, get_flops_per_token
from llama_c4.run.compose import compose_config
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol
from llama_c4.tools.profiling.timed_run import measure
from llama_c4.tools.profiling.tuner import format_utilization
from tests.tiers import release_after_first_case

pytestmark = pytest.mark.slow

VOCABULARY, WIDTH, LENGTH, LAYERS, INTERMEDIATE = 64, 32, 16, 2, 48
BASE = ["data=markov", "runtime=cpu", f"model.vocab_size={VOCABULARY}", f"model.context_length={LENGTH}"]
LLAMA = [f"model.hidden_size={WIDTH}", f"model.num_layers={LAYERS}", f"model.intermediate_size={INTERMEDIATE}"]
LLAMA += ["model.num_heads=4"]

# Multiply-adds per token. Each is 2 FLOPs in the forward pass and 4 in the backward pass.
LAYER = 4 * WIDTH**2 + 3 * WIDTH * INTERMEDIATE + 2 * LENGTH * WIDTH
HEAD = WIDTH * VOCABULARY


class Looped(Llama):
    """Applies its layers four times."""

    def __init__(self, config: Any, **options: Any) -> None:
        super().__init__(config, **options)
        self.layers = nn.ModuleList(4 * list(self.layers))


DRAWS = {
    "torch": lambda: torch.rand(()).item(),
    "listed": lambda: torch.rand(LAYERS).tolist()[0],
    "bernoulli": lambda: torch.empty(()).bernoulli_(0.9).item(),
    "python": random.random,
    "numpy": np.random.rand,
}


class LayerDrop(Llama):
    """Skips each layer with a probability of 0.1."""

    def __init__(self, config: Any, draw: str, **options: Any) -> None:
        super().__init__(config, **options)
        self.draw = draw

    def hidden(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        for layer in self.layers:
            if DRAWS[self.draw]() >= 0.1:
                x = layer(x, self.rotary(LENGTH))
        return self.norm(x)


class Square(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        ctx.save_for_backward(x)
        return x.square()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return 2 * gradient * ctx.saved_tensors[0]


@torch.library.custom_op("flops_test::double", mutates_args=())
def double(x: Tensor) -> Tensor:
    return 2 * x


class Table(nn.Module):
    """A table with a row per pair of tokens, one layer that `kind` selects, and a head."""

    def __init__(self, vocab_size: int, kind: str = "linear") -> None:
        super().__init__()
        self.kind = kind
        self.table = nn.Embedding(vocab_size**2, WIDTH)
        self.layer = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())
        self.experts = nn.Parameter(torch.randn(2, WIDTH, WIDTH))
        self.convolution = nn.Conv1d(WIDTH, WIDTH, 3, padding=1, groups=WIDTH)
        self.head = nn.Linear(WIDTH, vocab_size)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.table(tokens + VOCABULARY * F.pad(tokens, (1, -1)))
        if self.kind in ("checkpoint", "reentrant"):
            return self.head(checkpoint(self.layer, x, use_reentrant=self.kind == "reentrant"))
        if self.kind == "grouped":
            rows = x.flatten(0, 1)
            offsets = torch.tensor([8, len(rows)], dtype=torch.int32)
            return self.head(F.grouped_mm(rows, self.experts, offs=offsets).view_as(x))
        if self.kind == "depthwise":
            x = self.convolution(x.mT).mT
        if self.kind == "function":
            x = Square.apply(x)
        if self.kind == "operator":
            x = x + double(x.detach())
        if self.kind == "merged":
            x = F.linear(x, self.experts[0] @ self.experts[1])
        if self.kind == "random":
            for _ in range(int(torch.randint(1, 33, ()))):
                x = self.layer(x)
        if self.kind == "dropout":
            x = F.dropout(x, 0.1)
        if self.kind == "noise":
            x = x + torch.randn_like(x)
        if self.kind == "pairs":
            x = x + x[1]
        if self.kind == "fourier":
            x = torch.fft.irfft(torch.fft.rfft(x))
        return self.head(self.layer(x))


class Distill(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.teacher = Table(VOCABULARY).requires_grad_(False)

    def forward(self, logits: Tensor, tokens: Tensor) -> Tensor:
        with torch.inference_mode():
            expected = self.teacher(tokens)
        return (logits - expected).square().mean()


def penalize_logits(logits: Tensor) -> Tensor:
    return logits.square().mean()


def need_real_data(tokens: Tensor) -> Tensor:
    raise KeyError("no stored logits for this sequence")


def count(*overrides: str) -> tuple[int, str | None]:
    config = compose_config([*BASE, *overrides])
    runtime = build_runtime(config.runtime)
    model = None if config.model.name == "llama" else build_run_model(config, runtime)
    runtime = count_flops(config, runtime, model)
    return get_flops_per_token(config, runtime), runtime.flops_caveat


def compute_formula() -> int:
    return get_family(compose_config([*BASE, *LLAMA]).model).flops_per_token


@release_after_first_case
@pytest.mark.parametrize(
    "setting",
    ["runtime.recompute=true", "runtime.precision=bfloat16", "runtime.attention=reference", "runtime.loss=chunked"],
)
def test_a_looped_model_counts_each_pass_whatever_the_backend(setting: str) -> None:
    assert count(*LLAMA, f"model._target_={__name__}.Looped", setting) == (6 * (4 * LAYERS * LAYER + HEAD), None)


def test_the_count_follows_the_built_in_formula() -> None:
    norm_scales = (2 * LAYERS + 1) * WIDTH  # the formula counts all parameters
    assert compute_formula() == 6 * (LAYERS * LAYER + HEAD + norm_scales)


def test_a_mixture_of_experts_counts_the_active_expert() -> None:
    overrides = ["model._target_=tests.combinations.lab.Experts", f"model.width={WIDTH}", "model.num_experts=64"]
    assert count(*overrides) == (6 * (WIDTH * 64 + WIDTH**2 + HEAD), None)


@pytest.mark.parametrize("kind", ["linear", "checkpoint", "reentrant", "grouped"])
def test_a_large_table_and_recomputation_cost_nothing(kind: str) -> None:
    assert count(f"model._target_={__name__}.Table", f"model.kind={kind}") == (6 * (WIDTH**2 + HEAD), None)


def test_a_depthwise_convolution_counts_each_weight_once() -> None:
    assert count(f"model._target_={__name__}.Table", "model.kind=depthwise") == (
        6 * (3 * WIDTH + WIDTH**2 + HEAD),
        None,
    )


@pytest.mark.parametrize(("kind", "name"), [("function", "Square"), ("operator", "double"), ("fourier", "fft")])
def test_an_opaque_operation_makes_the_count_an_estimate(kind: str, name: str) -> None:
    flops, caveat = count(f"model._target_={__name__}.Table", f"model.kind={kind}")
    assert flops == 6 * (WIDTH**2 + HEAD) and name in caveat


@pytest.mark.parametrize(("target", "added"), [("Distill", 2 * (WIDTH**2 + HEAD)), ("penalize_logits", 0)])
def test_an_auxiliary_loss_adds_to_the_formula_of_a_built_in_model(target: str, added: int) -> None:
    assert count(*LLAMA, f"+aux_losses.term._target_={__name__}.{target}") == (compute_formula() + added, None)


@pytest.mark.parametrize(
    ("target", "debug", "reason"), [("need_real_data", "false", "KeyError"), ("Distill", "true", "run.debug")]
)
def test_without_a_count_the_formula_is_an_estimate(target: str, debug: str, reason: str) -> None:
    flops, caveat = count(*LLAMA, f"+aux_losses.term._target_={__name__}.{target}", f"run.debug={debug}")
    assert flops == compute_formula() and reason in caveat


@release_after_first_case
@pytest.mark.parametrize(
    ("kind", "size", "reason"),
    [("merged", 4, "second pass"), ("random", 4, "mean of 16"), ("random", 1, "mean of 16"), ("pairs", 4, "Index")],
)
def test_a_count_that_a_second_pass_does_not_confirm_is_an_estimate(kind: str, size: int, reason: str) -> None:
    flops, caveat = count(f"model._target_={__name__}.Table", f"model.kind={kind}", f"training.micro_batch_size={size}")
    assert reason in caveat and 6 * (WIDTH**2 + HEAD) <= flops < 6 * VOCABULARY**2 * WIDTH


@release_after_first_case
@pytest.mark.parametrize("draw", DRAWS)
def test_a_rarely_skipped_layer_makes_the_count_a_mean(draw: str) -> None:
    flops, caveat = count(*LLAMA, f"model._target_={__name__}.LayerDrop", f"model.draw={draw}")
    assert "mean of 16" in caveat
    kept_share = (flops / 6 - HEAD) / (LAYERS * LAYER)
    assert 0.74 < kept_share < 1  # the mean of 32 draws is 0.9, with a standard deviation of 0.053


@pytest.mark.parametrize(("kind", "num_passes"), [("linear", 2), ("dropout", 2), ("noise", 17)])
def test_random_values_leave_the_count_exact_and_dropout_needs_no_more_passes(
    kind: str, num_passes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_pass = Mock(wraps=flop_counting._count_pass)
    monkeypatch.setattr(flop_counting, "_count_pass", count_pass)
    assert count(f"model._target_={__name__}.Table", f"model.kind={kind}") == (6 * (WIDTH**2 + HEAD), None)
    assert count_pass.call_count == num_passes


def test_a_benchmark_uses_the_count() -> None:
    config = compose_config(
        [*BASE, f"model._target_={__name__}.Table", "model.kind=function", f"training.batch_tokens={LENGTH}"]
    )
    result = measure(
        MeasuredRun(config),
        TimingProtocol(warmup=1, windows=1, updates=1, use_real_data=False, limit_seconds=60),
        Mock(),
    )
    assert result["flops_per_target"] == 6 * (WIDTH**2 + HEAD)
    assert format_utilization(result).startswith("~")
