"""The same packed workers as ordinary models that are trained one after another: what packing is compared with.

Their parameters lie in the rows of one matrix, as those of packed workers do, so both mix by the same function on the
same memory; what differs is that every worker has a forward, a backward and a clipping of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast, final

import torch
from torch import Tensor

from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.data.batch import Batch
from llama_c4.model.arena import ArenaLayout
from llama_c4.optim.lr_schedule import worker_lrs
from llama_c4.run.build import engine_of
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.topology.gossip_mixing import mix_
from llama_c4.topology.graphs import build_topology
from llama_c4.trainer.engine import StepOutcome
from llama_c4.training_plan import TrainingPlan, Update
from llama_c4.tuning.protocol import one_model
from llama_c4.tuning.time_breakdown import PartTimes, TimedEngine


@final
class SequentialWorkers:
    """N synchronous engines; has the two steps of `Engine`. Batches are [N, B, T]."""

    def __init__(self, config: RunConfig, runtime: Runtime, plan: TrainingPlan, parts: PartTimes) -> None:
        """
        Args:
            config: Of the packed run, whose mixing must be of full strength.
            runtime, plan: Of the same.
            parts: Is told what the workers do.
        """
        packed = cast("PackedConfig", config.topology)
        workers = range(packed.num_workers)
        engines = [engine_of(one_model(config, worker), runtime, plan) for worker in workers]
        self._parameters = _into_rows([engine.evaluation_model() for engine in engines])
        self._engines = [TimedEngine(engine, parts) for engine in engines]
        self._lrs = worker_lrs(config.optim, packed.num_workers)
        self._topology, self._mixes_first = build_topology(packed), packed.scheme == "awc"
        self._mix: Callable[..., None] = parts.around_mixing(mix_)

    def accumulate(self, batch: Batch, update: Update) -> None:
        """One worker's forward and backward after another's."""
        own = batch.num_targets // len(self._engines)
        for engine, tokens, targets in zip(self._engines, batch.tokens, batch.targets, strict=True):
            engine.accumulate(Batch(tokens, targets, own), update)

    def apply(self, lr: float, update: Update) -> StepOutcome:
        """Clip and step each, and mix before or after it."""
        if self._mixes_first:
            self._mix(self._parameters, self._topology.round(update.index), 1.0)
        found = [engine.apply(own, update) for own, engine in zip(self._lrs(lr, update), self._engines, strict=True)]
        if not self._mixes_first:
            self._mix(self._parameters, self._topology.round(update.index), 1.0)

        def check() -> None:
            for one in found:
                one.check()

        return StepOutcome(
            loss=torch.stack([one.loss for one in found]),
            grad_norm=torch.stack([one.grad_norm for one in found]),
            clipped=torch.stack([one.clipped for one in found]),
            check=check,
        )


def _into_rows(models: list[Any]) -> Tensor:
    """Move the parameters of each model into a row of one matrix, [N, D]."""
    layout = ArenaLayout.of({name: tuple(p.shape) for name, p in models[0].named_parameters()})
    like = next(models[0].parameters())
    rows = torch.zeros(len(models), layout.width, dtype=like.dtype, device=like.device)
    for worker, model in enumerate(models):
        views = layout.worker(rows, worker)
        for name, p in model.named_parameters():
            p.data = views[name].copy_(p.data)
    return rows
