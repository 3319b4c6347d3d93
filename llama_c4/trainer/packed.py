"""The packed engine: N local models in one process, gossip averaging of their parameters, a local optimizer for each.

One update of worker i with parameters x_i, mean gradient g_i over its own targets (clipped by its own norm), learning
rate η, decay λ, direction u_i of its optimizer and mixing matrix W:

    awc   x_i ← (1 - ηλ) Σ_j W_ij x_j - η u_i        mix, then step by the gradient at the parameters before the mixing
    atc   x_i ← Σ_j W_ij [(1 - ηλ) x_j - η u_j]      step, then mix

Moments and counts of updates stay local. On a GPU all workers go through one forward and backward: as no worker's loss
depends on another's parameters, row i of the gradients of the summed losses is that of worker i. One worker keeps a CPU
busy, so there they take turns, and the activations of one alone exist at a time. With `identity` nothing is mixed, so a
worker whose loss is no longer finite can be left standing while the others go on; under gossip it would spread, and the
run ends.

Awc and atc are named and compared in Cattivelli and Sayed, Diffusion LMS strategies, 2010 (combine-then-adapt and
adapt-then-combine).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from typing import Any, Literal

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError, DivergedError, TrainingError
from llama_c4.data.batch import IGNORED, Batch
from llama_c4.model.arena import Arena, ArenaLayout
from llama_c4.model.compiled import compile_loss
from llama_c4.model.llama import Llama
from llama_c4.optim.clipping import clip_scale, gradient_norms, was_clipped
from llama_c4.optim.lr_schedule import WorkerLrs
from llama_c4.optim.packed_optimizer import LocalOptimizers
from llama_c4.runtime.compilation import LossFunction
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.topology.gossip_mixing import consensus_distance, mix_
from llama_c4.topology.graphs import Topology, matrices_digest
from llama_c4.trainer.checks import check_tensors, not_finite
from llama_c4.trainer.divergence import FiniteCheck
from llama_c4.trainer.engine import Record, StepOutcome, SummingEngine
from llama_c4.training_plan import Update

MOST_FORMS = 8
"""Rounds of a topology that are recorded, each by itself; 256 workers have a cycle of so many."""


class PackedEngine(SummingEngine):
    """Trains N workers; implements `Engine`. Batches are [N, B, T].

    Attributes:
        arena: Parameters and gradients of all workers.
        optimizers: Their moments and counts.
        diverged: Workers that stand still, by number.
        loss_sums, counts: Sums of losses and numbers of targets since the last update, float64 [N].
    """

    is_inside_update = False

    def __init__(
        self,
        arena: Arena,
        optimizers: LocalOptimizers,
        runtime: Runtime,
        *,
        topology: Topology,
        gamma: Callable[[int], float],
        scheme: Literal["awc", "atc"],
        is_mixing: bool,
        lrs: WorkerLrs,
        grad_clips: Sequence[float | None],
        micro_batch_shape: tuple[int, int, int],
        snapshot: Callable[[], Llama],
    ) -> None:
        """
        Args:
            gamma: Zero-based update → strength γ of its mixing, γW + (1-γ)I.
            scheme: Whether mixing comes before the local updates or after them.
            is_mixing: False for independent runs, of which one may diverge alone.
            grad_clips: Largest gradient norm of each worker; None clips nothing.
            micro_batch_shape: [N, B, T] of a full micro-batch, the one shape that is compiled.
            snapshot: Makes, once it is needed, an ordinary model, which gets the mean or one worker for evaluation.
        """
        self.arena, self.optimizers, self.diverged = arena, optimizers, set[int]()
        self._runtime, self._topology, self._gamma, self._scheme = runtime, topology, gamma, scheme
        self._is_mixing = is_mixing
        self._lrs, self.finite = lrs, FiniteCheck(runtime, optimizers.one)
        thresholds = [math.inf if clip is None else clip for clip in grad_clips]
        self._thresholds = torch.tensor(thresholds, dtype=torch.float64, device=runtime.device)
        self._snapshot = cache(snapshot)
        self._passes = self._forward_passes(micro_batch_shape)
        self.clear()

    def _forward_passes(self, micro_batch_shape: tuple[int, int, int]) -> list[tuple[int | slice, LossFunction]]:
        """Rows of a batch and the loss of their workers: of all in one pass, or of one after another."""
        mode = self._runtime.compile_mode
        if self._runtime.batch_workers:
            return [(slice(None), compile_loss(self.arena.model, shape=micro_batch_shape, mode=mode))]
        models = self.arena.worker_models()
        return [(i, compile_loss(model, shape=micro_batch_shape[1:], mode=mode)) for i, model in enumerate(models)]

    @property
    def num_workers(self) -> int:
        """N."""
        return self.arena.num_workers

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Add every worker's gradient of the sum of its target losses.

        Raises:
            RuntimeError: the model no longer lies in its arena.
        """
        self.arena.check()
        for rows, loss_of in self._passes:
            with self._runtime.autocast():
                loss_sums = loss_of(batch.tokens[rows], batch.targets[rows])
            loss_sums.sum().backward()
            self.loss_sums[rows] += loss_sums.detach()
        if batch.num_targets == batch.targets.numel():
            self.counts += batch.num_targets // self.num_workers
            self._all_have_targets = True
        else:
            self.counts += (batch.targets != IGNORED).flatten(1).sum(dim=1)
        self.is_inside_update = True

    def numbers(self, lr: float, update: Update) -> Sequence[float]:
        """Learning rates of the workers, and the strength of their mixing."""
        return *self._lrs(lr, update), self._gamma(update.index)

    def form(self, update: Update) -> int | None:
        """The phase of the topology, where its cycle is short. Without mixing the host looks at every update."""
        cycle = self._topology.cycle
        is_recorded = self._is_mixing and cycle is not None and cycle <= MOST_FORMS and super().form(update) is not None
        return self._topology.phase(update.index) if is_recorded else None

    def step(self, numbers: Sequence[float | Tensor], update: Update) -> StepOutcome:
        """Divide by the worker's targets, check, clip, mix and step, clear.

        Raises:
            TrainingError: a loss or norm is not finite under gossip, or of the last worker left, or a worker had no
                target that counts; parameters and moments are as before.
        """
        self._check_counts(update)
        loss = self.loss_sums / self.counts
        norm = gradient_norms(self.arena.gradients) / self.counts
        *lrs, gamma = numbers
        found = dict[int, str]()
        if self._is_mixing:
            self.finite.watch(update, loss, norm, lrs)
        else:
            found = self._find_diverged(loss, norm, lrs, update)
        scales = clip_scale(norm, self._thresholds) / self.counts
        # Behind an update that was not finite steps are left out and mixing is not: nobody sees these weights any more.
        mixing = self._topology.round(update.index)
        if self._scheme == "awc":
            mix_(self.arena.parameters, mixing, gamma)
        self.optimizers.step(lrs, scales, without=self.diverged, skip=self.finite.skip)
        if self._scheme == "atc":
            mix_(self.arena.parameters, mixing, gamma)
        self.clear()
        clipped = was_clipped(norm, self._thresholds)
        if self.diverged:
            gone = torch.tensor(sorted(self.diverged), device=loss.device)
            loss, norm = loss.index_fill(0, gone, math.nan), norm.index_fill(0, gone, math.nan)
            clipped = clipped.index_fill(0, gone, False)
        return replace(self.outcome(update, loss, norm, clipped), diverged=found)

    def _check_counts(self, update: Update) -> None:
        """Every worker has a target; the host has to wait for the device only where every micro-batch ignored some."""
        counts = [] if self._all_have_targets else self.counts.tolist()
        if 0 in counts:
            raise TrainingError(
                f"update {update.number} has no target that counts for worker {counts.index(0)}: every label is ignored"
            )

    def _find_diverged(
        self, loss: Tensor, norm: Tensor, lrs: Sequence[float | Tensor], update: Update
    ) -> dict[int, str]:
        """Workers that stand still from now on, and why; the one host sync of an update without mixing."""
        losses, norms = torch.stack((loss, norm)).tolist()
        bad = [i for i, pair in enumerate(zip(losses, norms, strict=True)) if not all(map(math.isfinite, pair))]
        found = {
            i: not_finite(update, losses[i], norms[i], float(lrs[i]), worker=i) for i in bad if i not in self.diverged
        }
        if found and len(self.diverged | set(bad)) == self.num_workers:
            raise DivergedError(next(iter(found.values())), workers=found)
        self.diverged.update(found)
        return found

    def outcome(self, update: Update, loss: Tensor, norm: Tensor, clipped: Tensor) -> StepOutcome:
        """Its record has also how the workers were mixed, and how far they are apart."""

        def details() -> Record:
            mixing = {
                "mixing_gamma": self._gamma(update.index),
                "topology_phase": self._topology.phase(update.index),
            }
            return {
                **(mixing if self._is_mixing else {}),
                "consensus_distance": float(consensus_distance(self._training_rows())),
            }

        return replace(super().outcome(update, loss, norm, clipped), details=details)

    def param_groups(self) -> Iterator[dict[str, Any]]:
        """Those of all workers."""
        return self.optimizers.param_groups()

    @torch.no_grad()
    def evaluation_model(self) -> nn.Module:
        """An ordinary model with the mean of the workers that still train, in their own precision."""
        return self._show(self.arena.layout.mean(self._training_rows()))

    def worker_models(self) -> Iterator[tuple[int, nn.Module]]:
        """Every worker that still trains, in the same ordinary model one after another."""
        for worker in range(self.num_workers):
            if worker not in self.diverged:
                yield worker, self.show_worker(worker)

    def show_worker(self, worker: int) -> nn.Module:
        """One worker in the ordinary model that all share, so good until the next one is asked for."""
        return self._show(self.worker_weights(worker))

    def consensus_distances(self) -> dict[str, float]:
        """Name → sqrt(mean over workers of |x_i - mean|²) of every tensor, of the workers that still train."""
        layout, parameters = self.arena.layout, self._training_rows()
        runs = {name: slice(p.offset, p.offset + p.size) for name, p in layout.places.items()}
        found = torch.stack([consensus_distance(parameters, columns) for columns in runs.values()]).tolist()
        return dict(zip(runs, found, strict=True))

    def _training_rows(self) -> Tensor:
        """The parameters without those of diverged workers, which may be anything; no copy where there are none."""
        self.finite.read()
        rows = [i for i in range(self.num_workers) if i not in self.diverged]
        return self.arena.parameters[rows] if self.diverged else self.arena.parameters

    def worker_weights(self, worker: int) -> dict[str, Tensor]:
        """Name → tensor of one worker; views."""
        self.finite.read()
        return self.arena.layout.worker(self.arena.parameters, worker)

    @torch.no_grad()
    def _show(self, weights: dict[str, Tensor]) -> Llama:
        model = self._snapshot()
        for name, p in model.named_parameters():
            p.copy_(weights[name])
        return model

    def state_dict(self) -> dict[str, Any]:
        """Layout, digest of the mixing, parameters and moments once each, counts; inside an update also what it has
        accumulated: gradients, losses and targets."""
        self.finite.read()
        accumulated = None
        if self.is_inside_update:
            accumulated = {
                "gradients": self.arena.gradients,
                "loss_sums": self.loss_sums,
                "counts": self.counts,
            }
        return {
            "layout": self.arena.layout.to_json(),
            "matrices": matrices_digest(self._topology),
            "parameters": self.arena.parameters,
            "optimizer": self.optimizers.state_dict(),
            "diverged": sorted(self.diverged),
            "accumulated": accumulated,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over a saved state, copied into the arenas.

        Raises:
            CheckpointError: another layout, number of workers, mixing or optimizer, or something missing. Nothing has
                changed.
        """
        if ArenaLayout.from_json(state["layout"]) != self.arena.layout:
            raise CheckpointError("the checkpoint's arena has another layout than this model's")
        live = {"parameters": self.arena.parameters}
        check_tensors("arena", {"parameters": state["parameters"]}, live)
        if state["matrices"] != matrices_digest(self._topology):
            raise CheckpointError(
                "the checkpoint's run mixed by other matrices than this one; give back what the file of "
                "topology.matrix_file held when the run began"
            )
        accumulated = state["accumulated"]
        if accumulated is not None:
            check_tensors("accumulated gradient", accumulated, self._accumulators())
        self.optimizers.load_state_dict(state["optimizer"])
        self.arena.parameters.copy_(state["parameters"])
        self.diverged = set(state["diverged"])
        self.finite.forget()
        self.clear()
        if accumulated is not None:
            for name, tensor in self._accumulators().items():
                tensor.copy_(accumulated[name])
            self.is_inside_update = True

    @property
    def sums(self) -> Any:
        """Losses and targets, and whether each worker is known to have some; gradients stay in the arena."""
        return self.loss_sums, self.counts, self.is_inside_update, self._all_have_targets

    @sums.setter
    def sums(self, sums: Any) -> None:
        self.loss_sums, self.counts, self.is_inside_update, self._all_have_targets = sums

    def _accumulators(self) -> dict[str, Tensor]:
        return {"gradients": self.arena.gradients, "loss_sums": self.loss_sums, "counts": self.counts}

    def clear(self) -> None:
        """Start a new update; gradients keep their memory."""
        self.arena.clear_gradients()
        # float64: sums of thousands of float32 losses keep their digits.
        self.loss_sums, self.counts = torch.zeros(2, self.num_workers, dtype=torch.float64, device=self._runtime.device)
        self.is_inside_update, self._all_have_targets = False, False
