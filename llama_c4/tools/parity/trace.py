"""Training trace of a configuration over a few updates: the losses, the first gradient and the final weights.

Traces use the real training engine, and the same random tokens for every implementation. Two traces should therefore
differ only by rounding; a larger difference indicates a bug.

Notation: N = number of workers (model replicas; usually 1), D = number of parameters, T = context length.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.schema import ModelConfig, RunConfig
from llama_c4.config.workers import num_data_shards, num_workers
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.optim.lr_schedule import build_lr_function
from llama_c4.run.build import Engine, build_engine, count_micro_step_blocks
from llama_c4.run.estimate import build_run_plan
from llama_c4.runtime.device_and_precision import Precision, Runtime, build_runtime
from llama_c4.runtime.seeding import make_generator
from llama_c4.tools.parity.cases import Differences
from llama_c4.trainer.decentralized.packed import PackedEngine
from llama_c4.training_plan import Progress, TrainingPlan

Tensors = Mapping[str, Tensor]
"""Tensors keyed by llama_c4's parameter names."""
Build = Callable[[RunConfig, Runtime, TrainingPlan], Engine]
NEGLIGIBLE_SHARE = 1e-3
"""Lower bound on the denominator of a tensor's relative error, as a fraction of the whole gradient's norm.

Without it, the rounding noise in a vanishing gradient would appear as a large relative error.
"""


@dataclass(frozen=True)
class Trace:
    """Result of a short training run. Vectors are ordered by worker, then by parameter name.

    Attributes:
        precision: Compute precision.
        losses: Loss before each step, [updates, N].
        gradient: Gradient of the first update's mean loss, before clipping, [N·D].
        start: Weights before the first update, [N·D].
        end: Weights after the last update, [N·D].
        sizes: Number of elements of each tensor in these vectors.
    """

    precision: Precision
    losses: Tensor
    gradient: Tensor
    start: Tensor
    end: Tensor
    sizes: tuple[int, ...]

    def compute_differences(self, other: Trace) -> Differences:
        """Compute four relative errors against the reference trace `other`, whose values are marked with ' below.

        For the losses: max |l - l'| / l'. For the gradient: |g - g'| / |g'|, over the whole vector and for the least
        accurate tensor. For the final weights: |w - w'| / |w' - w'_0|, where w'_0 is the initial weights.
        """
        losses = ((self.losses - other.losses) / other.losses).abs().max()
        gradient = (self.gradient - other.gradient).norm() / other.gradient.norm()
        weight_change = (self.end - other.end).norm() / (other.end - other.start).norm()
        errors, norms = (
            torch.stack([tensor.norm() for tensor in vector.split(other.sizes)])
            for vector in (self.gradient - other.gradient, other.gradient)
        )
        max_tensor_error = (errors / norms.clamp(min=NEGLIGIBLE_SHARE * other.gradient.norm())).max()
        return float(losses), float(gradient), float(max_tensor_error), float(weight_change)


def concat_traces(traces: Sequence[Trace]) -> Trace:
    """Concatenate single-model traces into one trace with a worker for each."""
    losses = torch.cat([trace.losses for trace in traces], dim=1)
    gradient, start, end = (
        torch.cat([getattr(trace, name) for trace in traces]) for name in ("gradient", "start", "end")
    )
    return Trace(
        traces[0].precision, losses, gradient, start, end, tuple(size for trace in traces for size in trace.sizes)
    )


def trace_losses(config: RunConfig, *, worker: int = 0, build: Build = build_engine) -> Trace:
    """Train a configuration for all its updates and return the trace. The first update ignores every eighth target.

    Args:
        config: A single model, or several workers in decentralized training. Each worker gets different
            tokens.
        worker: For a single model, the worker whose tokens to train on.
        build: Builds the training engine.
    """
    runtime = build_runtime(config.runtime)
    plan, workers = build_run_plan(config), num_workers(config.topology)
    engine = build(config, runtime, plan)
    tokens = torch.stack([_sample_tokens(config.model, plan, i) for i in (range(workers) if workers else [worker])])
    if not workers:
        tokens = tokens[0]
    initial_weights, labels = _flatten(_get_weights(engine)), tokens[..., 1:].clone()
    labels[..., : plan.update(0).end_block, ::8] = IGNORE_INDEX
    losses, gradient, sequences_per_micro_step, num_splits = (
        [],
        initial_weights,
        count_micro_step_blocks(config),
        num_data_shards(config.topology),
    )
    get_lr = build_lr_function(config.optim, config.lr_schedule, plan)
    for update in plan.remaining(Progress()):
        for first in range(update.first_block, update.end_block, sequences_per_micro_step):
            rows = slice(first // num_splits, min(first + sequences_per_micro_step, update.end_block) // num_splits)
            inputs, targets = tokens[..., rows, :-1].contiguous(), labels[..., rows, :].contiguous()
            num_targets = int((targets != IGNORE_INDEX).sum())
            engine.accumulate(Batch(inputs.to(runtime.device), targets.to(runtime.device), num_targets), update)
        if update.index == 0:
            gradient = _flatten(_get_gradients(engine))
        losses.append(engine.apply(get_lr(update), update).loss.view(-1))
    weights = _get_weights(engine)
    sizes = tuple(tensors[name].numel() for tensors in weights for name in sorted(tensors))
    return Trace(runtime.precision, torch.stack(losses).cpu(), gradient, initial_weights, _flatten(weights), sizes)


def _sample_tokens(model: ModelConfig, plan: TrainingPlan, worker: int) -> Tensor:
    """Sample a worker's random token sequences, [sequences, T + 1]."""
    shape = (plan.total_blocks, model.context_length + 1)
    return torch.randint(model.vocab_size, shape, generator=make_generator(worker, "parity"))


def _get_gradients(engine: Engine) -> list[Tensors]:
    """Return each worker's accumulated gradient of the mean loss."""
    state: dict[str, Any] = engine.state_dict()["accumulated"]
    if isinstance(engine, PackedEngine):
        means = state["gradients"] / state["counts"].unsqueeze(1)
        return [engine.arena.layout.worker_views(means, i) for i in range(engine.num_workers)]
    return [{name: gradient / state["num_targets"] for name, gradient in state["gradients"].items()}]


def _get_weights(engine: Engine) -> list[Tensors]:
    if isinstance(engine, PackedEngine):
        return [engine.worker_weights(i) for i in range(engine.num_workers)]
    return [dict(engine.evaluation_model().named_parameters())]


def _flatten(workers: list[Tensors]) -> Tensor:
    """Copy the tensors into one float64 CPU vector [N·D], sorted by name so that the order is model-independent."""
    return torch.cat(
        [tensors[name].detach().double().flatten().cpu() for tensors in workers for name in sorted(tensors)]
    )
