"""What a few updates of a configuration come to: losses, the first gradient, the last weights.

The engine is the one that trains. Its tokens are random and the same for every way to compute, so two traces differ by
rounding, or one way is wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.schema import ModelConfig, RunConfig
from llama_c4.config.workers import dealt_workers, num_workers
from llama_c4.data.batch import IGNORED, Batch
from llama_c4.optim.lr_schedule import lr_of
from llama_c4.parity.cases import Differences
from llama_c4.run.build import Engine, engine_of, micro_step_blocks
from llama_c4.run.estimate import plan_of
from llama_c4.runtime.device_and_precision import Precision, Runtime, build_runtime
from llama_c4.runtime.seeding import generator
from llama_c4.trainer.packed import PackedEngine
from llama_c4.training_plan import Progress, TrainingPlan

Tensors = Mapping[str, Tensor]
"""Our names of parameters → tensors."""
Build = Callable[[RunConfig, Runtime, TrainingPlan], Engine]
NEGLIGIBLE_SHARE = 1e-3
"""Floor of a tensor's gradient norm, relative to the whole gradient: a vanishing gradient is only rounding noise."""


@dataclass(frozen=True)
class Trace:
    """Vectors in the order of the workers and of the names.

    Attributes:
        precision: In which it was computed.
        losses: Of every update and worker, before its step, [updates, N].
        gradient: Of the mean loss of the first update, before clipping, [N·D].
        start, end: Weights before the first and after the last update, [N·D].
        sizes: Number of elements of each tensor in these vectors.
    """

    precision: Precision
    losses: Tensor
    gradient: Tensor
    start: Tensor
    end: Tensor
    sizes: tuple[int, ...]

    def differences(self, other: Trace) -> Differences:
        """Compute relative errors against a reference (primed).

        They are max |l - l'| / l', |g - g'| / |g'|, its maximum over the parameter tensors, and |w - w'| / |w' - w'_0|.
        """
        losses = ((self.losses - other.losses) / other.losses).abs().max()
        gradient = (self.gradient - other.gradient).norm() / other.gradient.norm()
        moved = (self.end - other.end).norm() / (other.end - other.start).norm()
        errors, norms = (
            torch.stack([part.norm() for part in vector.split(other.sizes)])
            for vector in (self.gradient - other.gradient, other.gradient)
        )
        worst = (errors / norms.clamp(min=NEGLIGIBLE_SHARE * other.gradient.norm())).max()
        return float(losses), float(gradient), float(worst), float(moved)


def joined(traces: Sequence[Trace]) -> Trace:
    """Traces of single models as that of as many workers."""
    losses = torch.cat([one.losses for one in traces], dim=1)
    gradient, start, end = (torch.cat([getattr(one, name) for one in traces]) for name in ("gradient", "start", "end"))
    return Trace(
        traces[0].precision, losses, gradient, start, end, tuple(size for trace in traces for size in trace.sizes)
    )


def trace_losses(config: RunConfig, *, worker: int = 0, build: Build = engine_of) -> Trace:
    """Train through the plan of a configuration. In the first update every eighth target does not count.

    Args:
        config: Of one model or of packed workers, each of which has tokens of its own.
    """
    runtime = build_runtime(config.runtime)
    plan, workers = plan_of(config), num_workers(config.topology)
    engine = build(config, runtime, plan)
    tokens = torch.stack([_tokens(config.model, plan, i) for i in (range(workers) if workers else [worker])])
    if not workers:
        tokens = tokens[0]
    start, labels = _vector(_weights(engine)), tokens[..., 1:].clone()
    labels[..., : plan.update(0).end_block, ::8] = IGNORED
    losses, gradient, step, dealt = [], start, micro_step_blocks(config), dealt_workers(config.topology)
    lr = lr_of(config.optim, config.lr_schedule, plan)
    for update in plan.remaining(Progress()):
        for first in range(update.first_block, update.end_block, step):
            rows = slice(first // dealt, min(first + step, update.end_block) // dealt)
            inputs, targets = tokens[..., rows, :-1].contiguous(), labels[..., rows, :].contiguous()
            counted = int((targets != IGNORED).sum())
            engine.accumulate(Batch(inputs.to(runtime.device), targets.to(runtime.device), counted), update)
        if update.index == 0:
            gradient = _vector(_gradients(engine))
        losses.append(engine.apply(lr(update), update).loss.view(-1))
    weights = _weights(engine)
    sizes = tuple(tensors[name].numel() for tensors in weights for name in sorted(tensors))
    return Trace(runtime.precision, torch.stack(losses).cpu(), gradient, start, _vector(weights), sizes)


def _tokens(model: ModelConfig, plan: TrainingPlan, worker: int) -> Tensor:
    """Random blocks [total, T + 1] of a worker."""
    shape = (plan.total_blocks, model.context_length + 1)
    return torch.randint(model.vocab_size, shape, generator=generator(worker, "parity"))


def _gradients(engine: Engine) -> list[Tensors]:
    """Of the mean loss, for each worker."""
    state: dict[str, Any] = engine.state_dict()["accumulated"]
    if isinstance(engine, PackedEngine):
        means = state["gradients"] / state["counts"].unsqueeze(1)
        return [engine.arena.layout.worker(means, i) for i in range(engine.num_workers)]
    return [{name: gradient / state["num_targets"] for name, gradient in state["gradients"].items()}]


def _weights(engine: Engine) -> list[Tensors]:
    if isinstance(engine, PackedEngine):
        return [engine.worker_weights(i) for i in range(engine.num_workers)]
    return [dict(engine.evaluation_model().named_parameters())]


def _vector(workers: list[Tensors]) -> Tensor:
    """A copy in float64 on the host, [N·D], in the order of the names, which depends on no model."""
    return torch.cat([own[name].detach().double().flatten().cpu() for own in workers for name in sorted(own)])
