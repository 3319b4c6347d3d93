"""The full-batch engine: one update is the exact gradient of the mean loss over a fixed set.

The set is always cut into the same micro-batches. Each one's gradient of summed target losses is taken apart from the
others', shown to an observer, and added to the accumulator; the sum is divided once, by the targets that counted, so
ragged micro-batches weigh what they hold. From there on an update is that of the synchronous engine.

Several ranks share the micro-batches out and add their sums up once; in fixed point that changes no bit.

A state may be saved between any two micro-batches. It holds the sum as it is, which micro-batches are in it, their
losses, and a digest of the weights that all of them belong to.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.checkpoint.format import DamagedState
from llama_c4.data.batch import Batch
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.checks import check_in_step, check_tensors
from llama_c4.trainer.engine import StepOutcome
from llama_c4.trainer.gradient_accumulators import Accumulator
from llama_c4.trainer.micro_batch_records import MicroBatches
from llama_c4.trainer.optimizer_step import OneModelEngine, wanting
from llama_c4.training_plan import Update


class FullBatchEngine(OneModelEngine):
    """Trains one model on one fixed set; implements `Engine`.

    Attributes:
        micro_batches: Losses and targets of the update in progress, or of the last one until the next begins.
    """

    _given: int | None  # micro-batches that the ranks were given in this update; None outside of one
    _weights_digest: str | None

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        runtime: Runtime,
        *,
        accumulator: Accumulator,
        grad_clip: float | None,
        micro_batch_shape: tuple[int, int],
        num_micro_batches: int,
    ) -> None:
        """
        Args:
            num_micro_batches: Of the whole set.
        """
        self._sum = accumulator
        super().__init__(model, optimizer, runtime, grad_clip=grad_clip, micro_batch_shape=micro_batch_shape)
        self._parameters = list(model.parameters())
        self._names = [name for name, _ in model.named_parameters()]
        self.micro_batches = MicroBatches(num_micro_batches, device=runtime.device)

    # --- an update ----------------------------------------------------------------------------------------------------

    def gradient_of(self, batch: Batch) -> tuple[Tensor, Sequence[Tensor]]:
        """Sum of target losses of a micro-batch, and its gradients in the order of the parameters; good until the next
        call."""
        loss_sum = self.loss_of(batch)
        return loss_sum.detach(), torch.autograd.grad(loss_sum, self._parameters)

    def calibrate(self, gradients: Sequence[Tensor]) -> None:
        """Before the first update of the run: gradients of its first micro-batch."""
        self._sum.calibrate(gradients)

    @property
    def calibration(self) -> list[int] | None:
        """What the sums have to know before the first gradient; the same for all ranks."""
        return self._sum.calibration

    @calibration.setter
    def calibration(self, found: list[int] | None) -> None:
        self._sum.calibration = found

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Add the next micro-batch of the set, or this rank's of the next ones; an empty one is another rank's."""
        ranks, given = self._runtime.ranks, self._given or 0
        if len(batch.tokens):
            self.add(given + ranks.rank, batch, update)
        self._begin()
        self._given = min(given + ranks.size, len(self.micro_batches.num_targets))

    def _begin(self) -> None:
        """The first micro-batch of an update comes."""
        if self._given is None:
            self.micro_batches = MicroBatches(len(self.micro_batches.num_targets), device=self._runtime.device)
            self._given = 0

    def add(self, index: int, batch: Batch, update: Update) -> None:
        """Add the micro-batch with this number, each once and in any order.

        Raises:
            ValueError: it is in the sum already.
        """
        self._begin()
        loss_sum, gradients = self.gradient_of(batch)
        self.micro_batches.put(index, loss_sum, batch.num_targets)
        if (observer := wanting(self.observer, update)) is not None:
            whole = [g.contiguous() for g in gradients]
            observer.micro_batch(update, index, whole, loss_sum, batch.num_targets)
        self._sum.add(gradients)

    def step(self, numbers: Sequence[float | Tensor], update: Update) -> StepOutcome:
        """One step by the sums of all ranks."""
        self._add_up_ranks()
        missing = len(self.micro_batches.num_targets) - len(self.micro_batches.done)
        if missing:
            raise RuntimeError(f"update {update.number} lacks {missing} micro-batches of the set")
        for p, g in zip(self._parameters, self._sum.total(), strict=True):
            p.grad = g
        return self._step(self.micro_batches.total_loss(), self.micro_batches.total_targets(), numbers, update)

    def _add_up_ranks(self) -> None:
        """Let every rank have the sums of all."""
        ranks = self._runtime.ranks
        if ranks.size == 1:
            return
        check_in_step(ranks, self._given or 0)
        self._sum.add_up(ranks)
        self.micro_batches.add_up(ranks)

    def clear(self) -> None:
        """Start a new update."""
        self._optimizer.zero_grad(set_to_none=True)
        self._sum.clear()
        self._given, self._weights_digest = None, None

    # --- what others see ----------------------------------------------------------------------------------------------

    @property
    def is_inside_update(self) -> bool:
        """Whether something is accumulated."""
        return self._given is not None

    @property
    def parameter_names(self) -> Sequence[str]:
        """In the order of all gradients."""
        return self._names

    # --- state --------------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Model, optimizer, micro-batches; inside an update also the sum, with the digest of the weights it is of.

        Inside an update all ranks must ask for it: rank 0 then holds the sums of all, and the others start from zero.
        """
        self.finite.read()
        accumulated = None
        if self._given is not None:
            self._add_up_ranks()
            if not self._runtime.ranks.is_first:
                self._forget()
            if self._weights_digest is None:  # the weights stand still until the update is applied
                self._weights_digest = weights_digest(self._model.state_dict())
            accumulated = {"gradients": self._sum.state_dict(), "weights_sha256": self._weights_digest}
        own = {"calibration": self._sum.calibration, "micro_batches": self.micro_batches.state_dict()}
        return self._state(accumulated) | own

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over a saved state; names, shapes and dtypes must be those of this model, and tensors are copied."""
        check_tensors("model", state["model"], self._model.state_dict())
        accumulated = state["accumulated"]
        if accumulated is not None:
            mine, saved = self._sum.state_dict()["sums"], accumulated["gradients"]["sums"]
            check_tensors("accumulated gradient", _named(self._names, saved), _named(self._names, mine))
            if accumulated["weights_sha256"] != weights_digest(state["model"]):
                raise DamagedState("the gradients in the checkpoint were accumulated at other weights than it holds")
        self._take(state)
        self._sum.calibration = state["calibration"]
        self.micro_batches = MicroBatches.from_state(state["micro_batches"], device=self._runtime.device)
        if accumulated is not None:
            self._sum.load_state_dict(accumulated["gradients"])
            self._given, self._weights_digest = len(self.micro_batches.done), accumulated["weights_sha256"]
            if not self._runtime.ranks.is_first:
                self._forget()

    def _forget(self) -> None:
        """Rank 0 has what this rank has added."""
        self._sum.clear()
        self.micro_batches = MicroBatches(len(self.micro_batches.num_targets), device=self._runtime.device)


def weights_digest(weights: dict[str, Tensor]) -> str:
    """SHA-256 (hex) over names and bytes of tensors, in order of their names."""
    digest = hashlib.sha256()
    for name, tensor in sorted(weights.items()):
        digest.update(name.encode())
        digest.update(tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


def _named(names: Sequence[str], tensors: Sequence[Tensor]) -> dict[str, Tensor]:
    return dict(zip(names, tensors, strict=True))
