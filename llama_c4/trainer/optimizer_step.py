"""What the engines of one model share: its losses, one clipped optimizer step from a summed gradient, and its state."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import TrainingError
from llama_c4.data.batch import Batch
from llama_c4.model.compiled import compile_loss
from llama_c4.optim.build import set_lr
from llama_c4.optim.clipping import clip_scale, gradient_norm, step_scaled, was_clipped
from llama_c4.optim.named_state import load_optimizer_state, optimizer_state
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.divergence import FiniteCheck
from llama_c4.trainer.engine import StepOutcome, SummingEngine, UpdateObserver
from llama_c4.training_plan import Update


def wanting(observer: UpdateObserver | None, update: Update) -> UpdateObserver | None:
    """The observer, if it wants to be shown this update."""
    return observer if observer is not None and observer.wants(update) else None


class OneModelEngine(SummingEngine):
    """An `Engine` but for its sums."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        runtime: Runtime,
        *,
        grad_clip: float | None,
        micro_batch_shape: tuple[int, int],
    ) -> None:
        """
        Args:
            model: Has `loss_sum(tokens, targets) -> []`, the sum of target losses.
            grad_clip: Largest gradient norm of an update; None measures it and clips nothing.
            micro_batch_shape: [B, T] of a full micro-batch, the one shape that is compiled where the runtime compiles.
        """
        self._model, self._optimizer, self._runtime = model, optimizer, runtime
        self._threshold = math.inf if grad_clip is None else grad_clip
        self.finite = FiniteCheck(runtime, optimizer)
        self._loss_of = compile_loss(model, shape=micro_batch_shape, mode=runtime.compile_mode)
        self.clear()

    def loss_of(self, batch: Batch) -> Tensor:
        """Sum of target losses at the weights as they are, [], by the very computation that training makes."""
        with self._runtime.autocast():
            loss_sum: Tensor = self._loss_of(batch.tokens, batch.targets)
        return loss_sum

    def _gradients(self) -> list[Tensor]:
        return [p.grad for p in self._model.parameters() if p.grad is not None]

    def _step(
        self, loss_sum: Tensor, num_targets: int, numbers: Sequence[float | Tensor], update: Update
    ) -> StepOutcome:
        """Divide the gradients by the update's targets, check, clip, step, clear.

        With g the mean gradient of the update, the optimizer sees g · min(1, threshold / (|g| + 1e-6)).

        Args:
            loss_sum: Sum of target losses, float64 [].
            numbers: The learning rate.
        """
        (lr,) = numbers
        if num_targets == 0:
            raise TrainingError(f"update {update.number} has no target that counts: every label is ignored")
        observer, gradients = wanting(self.observer, update), self._gradients()
        loss = loss_sum / num_targets
        norm = gradient_norm(gradients) / num_targets
        self.finite.watch(update, loss, norm, numbers)
        if observer is not None:
            self.finite.read()
            observer.before_step(update, torch._foreach_div(gradients, num_targets), float(lr), float(loss))
        set_lr(self._optimizer, lr)
        scale = clip_scale(norm, self._threshold) / num_targets
        step_scaled(self._optimizer, gradients, scale, skip=self.finite.skip)
        clipped = was_clipped(norm, self._threshold)
        del gradients
        self.clear()
        if observer is not None:
            observer.after_step(update)
        return self.outcome(update, loss, norm, clipped)

    def param_groups(self) -> Iterator[dict[str, Any]]:
        """Those of the optimizer."""
        return iter(self._optimizer.param_groups)

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """Live, and not to be changed."""
        return self._optimizer

    def evaluation_model(self) -> nn.Module:
        """The trained model itself."""
        self.finite.read()
        return self._model

    def worker_models(self) -> Iterator[tuple[int, nn.Module]]:
        """There are no workers."""
        return iter(())

    def _state(self, accumulated: dict[str, Any] | None) -> dict[str, Any]:
        return {
            "model": self._model.state_dict(),
            "optimizer": optimizer_state(self._optimizer, self._model),
            "accumulated": accumulated,
        }

    def _take(self, state: dict[str, Any]) -> None:
        """Take over model and optimizer of a state whose tensors have been checked, and start a new update."""
        load_optimizer_state(self._optimizer, self._model, state["optimizer"])
        self._model.load_state_dict(state["model"], strict=True)
        self.finite.forget()
        self.clear()
