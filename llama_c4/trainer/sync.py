"""Synchronous engine: standard training of one model, with gradient accumulation and data parallelism.

Gradients are accumulated as sums over tokens, not as micro-batch means. The total is divided by the number of tokens
with non-ignored labels (`num_targets`) once per update, in the same multiplication that applies clipping. An update
therefore does not depend on the micro-batch size or on how ignored labels are distributed over micro-batches.

With data parallelism, each rank accumulates over its share of the micro-batches. Gradients, loss sums and token counts
are all-reduced once per update, which matches single-process training up to the order of summation. The all-reduce of
the gradients overlaps the update's last backward pass; see `gradient_reducer`.

An optimizer that needs a second gradient, such as SAM, gets a closure that repeats all of this within its step.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.data.batch import Batch
from llama_c4.model.language_model import is_black_box
from llama_c4.optim.clipping import compute_clip_scale, gradient_norm
from llama_c4.optim.optimizer import needs_closure
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.distributed.torchrun_env import warn_once
from llama_c4.runtime.distributed.traffic import count_all_reduce_bytes
from llama_c4.runtime.seeding import fork_global_generators
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.runtime.torch_modes import BufferSnapshot
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.trainer.closure import (
    MAX_LOGITS_TOKENS,
    OtherLoss,
    compute_other_loss,
    gather_batches,
    select_batches,
    split_batch,
)
from llama_c4.trainer.custom_model_state import has_custom_buffers, seed_micro_batch
from llama_c4.trainer.engine import check_tensors
from llama_c4.trainer.gradient_reducer import GradientReducer
from llama_c4.trainer.single_model import SingleModelEngine
from llama_c4.training_plan import Update

CUDA_GRAPH_MODES = ("reduce-overhead", "max-autotune")
"""torch.compile modes that use CUDA graphs. Each replay overwrites its outputs, so gradients need separate buffers."""


class SyncEngine(SingleModelEngine):
    """`Engine` that trains a single model with gradient accumulation."""

    _micro_steps: int | None  # micro-steps completed in this update; None between updates
    _num_restored: int  # micro-batches of this update that were completed before the run was resumed
    _is_reduced: bool  # True if every rank holds the sums of all ranks
    _batches: dict[int, Batch]  # this rank's micro-batches by their index in this update, if a closure needs them

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        runtime: Runtime,
        *,
        grad_clip: float | None,
        micro_batch_shape: tuple[int, int],
    ) -> None:
        """Set up the engine, without communicating. See `SingleModelEngine` for the arguments."""
        super().__init__(model, optimizer, runtime, grad_clip=grad_clip, micro_batch_shape=micro_batch_shape)
        counter = self.communication
        self._reducer = None if counter is None else GradientReducer(model, runtime.ranks, counter)
        self._micro_batch_shape = micro_batch_shape
        self._needs_closure = needs_closure(optimizer)
        self._num_extra_passes = 0  # calls of the closure in the step that is under way

    @property
    def can_stop_mid_update(self) -> bool:
        """False if the model has buffers. Within an update, they may hold statistics of this rank's micro-batches."""
        return not has_custom_buffers(self._model)

    @property
    def _reuses_gradient_buffers(self) -> bool:
        return self._reducer is not None  # the reduced gradients are views of DDP's buckets

    @property
    def _num_dispatched(self) -> int:
        """The number of micro-batches that this update has given to all ranks together."""
        return self._num_restored + (self._micro_steps or 0) * self.runtime.ranks.size

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Accumulate the gradient of the micro-batch's summed loss. A rank without data gets an empty batch."""
        completed_micro_steps = self._micro_steps or 0
        self._micro_steps = completed_micro_steps  # no longer None: the update has begun
        if self._is_reduced:
            self._move_sums_to_rank_zero()

        needs_local_gradients = self._hooks is not None and self._hooks.needs_local_gradients
        reduces = batch.ends_update and not needs_local_gradients
        if len(batch.tokens):
            micro_batch_index = self._num_dispatched + self.runtime.ranks.rank
            with seed_micro_batch(self._model, update, micro_batch_index):
                self._loss_sum += self._forward_backward(partial(self.compute_loss, batch), reduces)
            self._num_targets += batch.num_targets
            if self._needs_closure:
                self._batches[micro_batch_index] = batch
        if reduces:
            self._reduce()
        self._micro_steps = completed_micro_steps + 1  # increment last: a stop signal may interrupt compilation above

    def _forward_backward(self, compute_loss: Callable[[], Tensor], reduces: bool) -> Tensor:
        """Accumulate the gradient of a micro-batch's summed loss, and return that loss."""
        if self._reducer is None:
            loss_sum = compute_loss()
            loss_sum.backward()
        else:
            loss_sum = self._reducer.forward(compute_loss)
            self._reducer.backward(loss_sum, overlap=reduces)

        # Clipping needs dense gradients, which a module such as nn.Embedding(sparse=True) does not give.
        for p in self._model.parameters():
            if p.grad is not None and p.grad.is_sparse:
                p.grad = p.grad.to_dense()
        return loss_sum.detach()

    def step(self, scalars: Sequence[float | Tensor], update: Update) -> StepOutcome:
        """All-reduce the gradients and losses unless the last micro-step has done so, then take one optimizer step."""
        self._reduce()
        self._count_bytes_sent()
        if not self._needs_closure:
            return self._optimizer_step(self._loss_sum, self._num_targets, scalars, update)

        closure = partial(self._compute_gradient_again, update)
        outcome = self._optimizer_step(self._loss_sum, self._num_targets, scalars, update, closure)
        outcome = replace(outcome, extra_passes=self._num_extra_passes)
        self._num_extra_passes = 0
        return outcome

    def _count_bytes_sent(self) -> None:
        if self.communication is not None:
            payload_bytes = sum(gradient.nbytes for gradient in self._gradients())
            self.communication.bytes_sent += count_all_reduce_bytes(payload_bytes, self.runtime.ranks.size)

    def _compute_gradient_again(self, update: Update, loss: OtherLoss | None = None) -> Tensor:
        """Set `p.grad` to the update's clipped mean gradient at the current weights. This is the optimizer's closure.

        All ranks must call it. It runs no callbacks, and leaves the model's buffers unchanged.

        Args:
            loss: Replaces the training loss, including its auxiliary terms.

        Returns:
            The mean loss, a float64 scalar.
        """
        self._num_extra_passes += 1
        self._model.zero_grad()  # the optimizer's own method might overwrite tensors that it has kept
        self._allocate_gradients()
        with torch.enable_grad():
            loss_sum = self._accumulate_again(update, loss)
        if self._reducer is not None:
            self._reducer.finish(loss_sum, 0)
            self._count_bytes_sent()
            self._hand_over_gradients()

        gradients = self._gradients()
        norm = gradient_norm(gradients) / self._num_targets
        scale = compute_clip_scale(norm, self._max_norm) / self._num_targets
        torch._foreach_mul_(gradients, scale.to(gradients[0].dtype))
        return loss_sum / self._num_targets

    def _accumulate_again(self, update: Update, loss: OtherLoss | None) -> Tensor:
        """Accumulate the gradients of this rank's micro-batches, and return their summed loss.

        The training loss gets the random numbers of the first pass, such as dropout masks. Another loss gets new ones
        in every call, which depend on the micro-batch but not on its rank.
        """
        device = self.runtime.device
        max_sequences, length = self._micro_batch_shape  # restored micro-batches may be larger
        compute_loss: Callable[[Batch], Tensor] = self.compute_loss
        seed = None
        if loss is not None:
            max_sequences = min(max_sequences, max(1, MAX_LOGITS_TOKENS // length))
            compute_loss = partial(self._compute_other_loss, loss)
            seed = int(torch.randint(2**62, (), device="cpu"))  # all ranks and checkpoints share this generator

        buffers = BufferSnapshot(self._model)
        loss_sum = torch.zeros((), dtype=torch.float64, device=device)
        last_index = max(self._batches, default=None)
        for index, batch in self._batches.items():
            parts = [part for part in split_batch(batch, max_sequences) if part.num_targets]
            if seed is None:
                seeding = seed_micro_batch(self._model, update, index)
            else:
                seeding = fork_global_generators(seed, "closure", index, device=device)
            with seeding:
                for part in parts:
                    is_last = index == last_index and part is parts[-1]
                    loss_sum += self._forward_backward(partial(compute_loss, part), reduces=is_last)
            buffers.restore()
            self.runtime.ranks.report_progress()
        return loss_sum

    def _compute_other_loss(self, loss: OtherLoss, batch: Batch) -> Tensor:
        with self.runtime.autocast():
            return compute_other_loss(self._model, loss, batch)

    @property
    def is_mid_update(self) -> bool:
        """True if the current update has accumulated at least one micro-batch."""
        return self._micro_steps is not None

    @property
    def sums(self) -> Any:
        """The update's accumulation state (gradients, loss sum, counts and kept batches), for CUDA graph replay."""
        gradients = [p.grad for p in self._model.parameters()]
        return gradients, self._loss_sum, self._num_targets, self._micro_steps, self._batches

    @sums.setter
    def sums(self, sums: Any) -> None:
        gradients, self._loss_sum, self._num_targets, self._micro_steps, self._batches = sums
        for p, gradient in zip(self._model.parameters(), gradients, strict=True):
            p.grad = gradient

    def _collect_state(self) -> dict[str, Any]:
        """Return the model and the optimizer state.

        If an update is in progress, the state also holds the accumulated gradients, loss sum and token count. All
        ranks must then call this method: rank 0 gets the sums over all ranks, from which any world size can resume.

        Raises:
            Stopped: A stop has interrupted the compilation in a closure, so the step is only half applied.
        """
        if self._num_extra_passes:
            raise Stopped
        self.divergence_check.raise_if_diverged()
        if self._micro_steps is not None and not self._is_reduced:
            self._reduce()
            self._move_sums_to_rank_zero()

        batches = gather_batches(self._batches, self.runtime.ranks) if self._needs_closure else None
        accumulated: dict[str, Any] | None = None
        has_begun = self.runtime.ranks.is_rank_zero and self._num_dispatched > 0  # a callback may mask every target
        if self._num_targets or has_begun:
            gradients = {name: p.grad for name, p in self._model.named_parameters() if p.grad is not None}
            accumulated = {"gradients": gradients, "loss_sum": self._loss_sum, "num_targets": self._num_targets}
            if is_black_box(self._model) or self._needs_closure:  # random numbers depend on the micro-batch's index
                accumulated["num_micro_batches"] = self._num_dispatched
            if batches is not None:
                accumulated["micro_batches"] = batches
        return self._build_state_dict(accumulated)

    def _load_state(self, state: dict[str, Any]) -> None:
        """Copy a saved state into the engine. Names, shapes and dtypes must match the model."""
        accumulated = state["accumulated"]
        check_tensors("model", state["model"], self._model.state_dict())
        parameters = dict(self._model.named_parameters())
        if accumulated is not None:
            if is_black_box(self._model) or self._hooks is not None:  # frozen and unused parameters have no gradient
                parameters = {name: p for name, p in parameters.items() if name in accumulated["gradients"]}
            check_tensors("accumulated gradient", accumulated["gradients"], parameters)

        self._load_model_and_optimizer(state)
        if accumulated is None:
            return

        if not self.can_stop_mid_update:
            warn_once(
                "an earlier version saved this checkpoint within an update, with only rank 0's persistent buffers. If "
                "the model's buffers collect statistics, those of this one update may miss or repeat micro-batches."
            )
        self._num_restored = accumulated.get("num_micro_batches", 0)
        if self._needs_closure:
            self._batches = select_batches(accumulated["micro_batches"], self.runtime.ranks, self.runtime.device)
        if self.runtime.ranks.is_rank_zero:  # if no micro-step is left, `step` sends the sums to the other ranks
            for name, p in parameters.items():
                p.grad = torch.empty_like(p).copy_(accumulated["gradients"][name])
            self._loss_sum.copy_(accumulated["loss_sum"])
            self._num_targets = accumulated["num_targets"]

    def _reduce(self) -> None:
        """Sum gradients, loss sums and token counts across ranks, unless they already are such sums."""
        if self._reducer is not None and not self._is_reduced:
            self._num_targets = self._reducer.finish(self._loss_sum, self._num_targets)
            self._is_reduced = True

    def _move_sums_to_rank_zero(self) -> None:
        """Let the other ranks continue from zero, so that the next reduction counts the reduced sums only once."""
        self._is_reduced = False
        if not self.runtime.ranks.is_rank_zero:
            self._model.zero_grad()  # the optimizer's own method may keep some gradients
            self._reset_sums()

    def clear(self) -> None:
        """Reset the accumulation state for the next update."""
        self._micro_steps = None
        self._num_restored = 0
        self._is_reduced = False
        self._batches = {}
        self._reset_sums()

    def _reset_sums(self) -> None:
        """Reset gradients, loss sum and token count. Gradients become None if possible, which saves an addition."""
        self._clear_gradients()
        self._allocate_gradients()
        # Use float64 so that summing thousands of float32 losses does not lose precision.
        self._loss_sum = torch.zeros((), dtype=torch.float64, device=self.runtime.device)
        self._num_targets = 0

    def _allocate_gradients(self) -> None:
        """Give the gradients new tensors, if they would otherwise be outputs of a compiled CUDA graph."""
        if self.runtime.compile_mode in CUDA_GRAPH_MODES:
            for p in self._model.parameters():
                p.grad = torch.zeros_like(p) if p.requires_grad else None
