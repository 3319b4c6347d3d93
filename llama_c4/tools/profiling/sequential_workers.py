"""Speed baseline for simulated decentralized training: one ordinary model per worker, run sequentially.

As with packed workers, the models' parameters are rows of one matrix, so the memory layout and the mixing function are
the same. The only difference is that each worker runs its own forward pass, backward pass and gradient clipping.
"""

from collections.abc import Callable
from typing import Any, cast, final

import torch
from torch import Tensor

from llama_c4.config.schema import PackedConfig, RunConfig
from llama_c4.data.batch import Batch
from llama_c4.model.arena import ArenaLayout
from llama_c4.optim.lr_schedule import build_worker_lrs
from llama_c4.run.build import build_engine
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.tools.profiling.protocol import build_single_model_config
from llama_c4.tools.profiling.stopwatch import PhaseTimer, TimedEngine
from llama_c4.trainer.decentralized.graphs import build_topology
from llama_c4.trainer.decentralized.mixing import mix_
from llama_c4.training_plan import TrainingPlan, Update


@final
class SequentialWorkers:
    """One single-model engine per worker, used like one `Engine`. Batches are [workers, sequences, tokens]."""

    can_stop_mid_update = True

    def __init__(self, config: RunConfig, runtime: Runtime, plan: TrainingPlan, phase_timer: PhaseTimer) -> None:
        """Build one engine per worker.

        Args:
            config: The packed run's config. Mixing must be at full strength (no adaptive consensus).
            runtime: The packed run's runtime.
            plan: The packed run's training plan.
            phase_timer: Timer for the phases of an update.
        """
        topology_config = cast("PackedConfig", config.topology)
        workers = range(topology_config.num_workers)
        engines = [build_engine(build_single_model_config(config, worker), runtime, plan) for worker in workers]
        self._parameters = _move_into_arena([engine.evaluation_model() for engine in engines])
        self._engines = [TimedEngine(engine, phase_timer) for engine in engines]
        self._lrs = build_worker_lrs(config.optim, topology_config.num_workers)
        self._topology = build_topology(topology_config)
        self._mixes_first = topology_config.scheme == "awc"
        self._mix: Callable[..., None] = phase_timer.wrap_mixing(mix_)

    def share_buffers(self) -> None:
        """Do nothing, because a benchmark has one rank."""

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Run the forward and backward pass of each worker in turn."""
        tokens_per_worker = batch.num_targets // len(self._engines)
        for engine, tokens, targets in zip(self._engines, batch.tokens, batch.targets, strict=True):
            engine.accumulate(Batch(tokens, targets, tokens_per_worker), update)

    def apply(self, lr: float, update: Update) -> StepOutcome:
        """Clip and step each worker, mixing before the steps for the `awc` scheme and after them otherwise.

        A CUDA graph also runs a worker's backward pass here, and so after `awc`'s mixing. That takes the same time, but
        the losses then differ slightly from those of packed workers.
        """
        if self._mixes_first:
            self._mix(self._parameters, self._topology.round(update.index), 1.0)
        outcomes = [
            engine.apply(worker_lr, update)
            for worker_lr, engine in zip(self._lrs(lr, update), self._engines, strict=True)
        ]
        if not self._mixes_first:
            self._mix(self._parameters, self._topology.round(update.index), 1.0)

        def check() -> None:
            for outcome in outcomes:
                outcome.check()

        return StepOutcome(
            loss=torch.stack([outcome.loss for outcome in outcomes]),
            grad_norm=torch.stack([outcome.grad_norm for outcome in outcomes]),
            clipped=torch.stack([outcome.clipped for outcome in outcomes]),
            check=check,
        )


def _move_into_arena(models: list[Any]) -> Tensor:
    """Move the parameters of each model into a row of one matrix, [workers, parameters]."""
    layout = ArenaLayout.from_shapes({name: tuple(p.shape) for name, p in models[0].named_parameters()})
    template = next(models[0].parameters())
    rows = torch.zeros(len(models), layout.width, dtype=template.dtype, device=template.device)
    for worker, model in enumerate(models):
        views = layout.worker_views(rows, worker)
        for name, p in model.named_parameters():
            p.data = views[name].copy_(p.data)
    return rows
