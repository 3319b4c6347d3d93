"""The synchronous engine: one model, gradients of micro-batches summed, one clipped optimizer step.

Gradients are accumulated as plain sums over targets and divided once, in the pass that clips them, by the number of
targets that really counted. So an update depends neither on how its sequences are split into micro-batches nor on how
ignored targets are spread over them.

Several ranks each accumulate micro-batches of their own, and add up gradients, loss sums and target counts once an
update: the update is that of one process, but for the order of the sums. A worker axis has an engine of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from llama_c4.data.batch import Batch
from llama_c4.trainer.checks import check_in_step, check_tensors
from llama_c4.trainer.engine import StepOutcome
from llama_c4.trainer.optimizer_step import OneModelEngine
from llama_c4.training_plan import Update

CUDA_GRAPH_MODES = ("reduce-overhead", "max-autotune")
"""Modes of torch.compile whose outputs lie in memory that the next replay overwrites: gradients add up outside it."""


class SyncEngine(OneModelEngine):
    """Trains one model; implements `Engine`."""

    _micro_steps: int | None  # done in this update; None outside of one

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Add the gradient of the sum of this micro-batch's target losses; an empty one is another rank's."""
        done = self._micro_steps = self._micro_steps or 0
        if len(batch.tokens):
            loss_sum = self.loss_of(batch)
            loss_sum.backward()
            self._loss_sum += loss_sum.detach()
            self._num_targets += batch.num_targets
        self._micro_steps = done + 1  # only now: the compiler may have been ended by a request to stop

    def step(self, numbers: Sequence[float | Tensor], update: Update) -> StepOutcome:
        """One step by the sums of all ranks."""
        self._add_up_ranks()
        return self._step(self._loss_sum, self._num_targets, numbers, update)

    @property
    def is_inside_update(self) -> bool:
        """Whether something is accumulated."""
        return self._micro_steps is not None

    @property
    def sums(self) -> Any:
        """Gradients, losses, targets, micro-steps."""
        return [p.grad for p in self._model.parameters()], self._loss_sum, self._num_targets, self._micro_steps

    @sums.setter
    def sums(self, sums: Any) -> None:
        gradients, self._loss_sum, self._num_targets, self._micro_steps = sums
        for p, gradient in zip(self._model.parameters(), gradients, strict=True):
            p.grad = gradient

    def state_dict(self) -> dict[str, Any]:
        """Model and optimizer; inside an update also the summed gradients, the loss sum and the target count.

        Inside an update all ranks must ask for it: rank 0 then holds the sums of all, and the others start from zero.
        """
        self.finite.read()
        accumulated = None
        if self._micro_steps is not None:
            self._add_up_ranks()
            if not self._runtime.ranks.is_first:
                self._forget()
        if self._num_targets:
            gradients = {name: p.grad for name, p in self._model.named_parameters() if p.grad is not None}
            accumulated = {"gradients": gradients, "loss_sum": self._loss_sum, "num_targets": self._num_targets}
        return self._state(accumulated)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over a saved state; names, shapes and dtypes must be those of this model, and tensors are copied."""
        accumulated = state["accumulated"]
        check_tensors("model", state["model"], self._model.state_dict())
        if accumulated is not None:
            check_tensors("accumulated gradient", accumulated["gradients"], dict(self._model.named_parameters()))
        self._take(state)
        if accumulated is not None and self._runtime.ranks.is_first:
            for name, p in self._model.named_parameters():
                p.grad = torch.empty_like(p).copy_(accumulated["gradients"][name])
            self._loss_sum.copy_(accumulated["loss_sum"])
            self._num_targets = accumulated["num_targets"]

    def _add_up_ranks(self) -> None:
        """Let every rank have the sums of all."""
        ranks = self._runtime.ranks
        if ranks.size == 1:
            return
        check_in_step(ranks, self._micro_steps or 0)
        for p in self._model.parameters():
            if p.grad is None:
                p.grad = torch.zeros_like(p)
        count = torch.tensor(self._num_targets, device=self._runtime.device)
        ranks.add_up([*self._gradients(), self._loss_sum, count])
        self._num_targets = int(count)

    def clear(self) -> None:
        """Start a new update."""
        self._micro_steps = None
        self._forget()

    def _forget(self) -> None:
        """Let the sums go; the next micro-step hands its own gradient over instead of adding to 0."""
        self._optimizer.zero_grad(set_to_none=True)
        if self._runtime.compile_mode in CUDA_GRAPH_MODES:
            for p in self._model.parameters():
                p.grad = torch.zeros_like(p)
        # float64: sums of thousands of float32 losses keep their digits.
        self._loss_sum = torch.zeros((), dtype=torch.float64, device=self._runtime.device)
        self._num_targets = 0
