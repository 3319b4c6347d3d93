"""Full-batch engine: every update uses the exact gradient of the mean loss over a fixed set of training data.

The set is always split into the same micro-batches. The gradient of each micro-batch's summed loss is computed
separately, passed to the `UpdateObserver` if one is active, and added to the accumulator. The total is divided once by
the number of tokens with non-ignored labels, so micro-batches of different sizes are weighted correctly. The optimizer
step is the same as in the synchronous engine.

With data parallelism, micro-batches are distributed over the ranks and the sums are all-reduced once per update. With
the fixed-point accumulator (`trainer.accumulator=int64`), the result is bitwise independent of the number of ranks.

A checkpoint can be saved between any two micro-batches. It holds the gradient sum in the accumulator's precision, the
losses of the completed micro-batches, a digest of the weights at which they were computed, and each rank's buffers.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import TrainingError
from llama_c4.data.batch import Batch
from llama_c4.optim.optimizer import reject_closure
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.distributed.ranks import SINGLE_PROCESS
from llama_c4.runtime.distributed.traffic import count_all_reduce_bytes
from llama_c4.runtime.torch_modes import preserve_buffers
from llama_c4.storage.checkpoint.format import CorruptCheckpointError
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.trainer.custom_model_state import (
    get_non_persistent_buffers,
    load_non_persistent_buffers,
    seed_micro_batch,
)
from llama_c4.trainer.engine import Probe, RanksOutOfSync, check_tensors
from llama_c4.trainer.gradient_accumulators import Accumulator
from llama_c4.trainer.micro_batch_records import MicroBatchRecords, MicroBatchWriter
from llama_c4.trainer.single_model import SingleModelEngine
from llama_c4.training_plan import TrainingPlan, Update


class FullBatchEngine(SingleModelEngine):
    """`Engine` that trains a single model on the same data in every update.

    Attributes:
        micro_batches: Per-micro-batch losses and token counts of the current update. Between updates, it still
            holds the previous update's values.
    """

    _num_dispatched: int | None  # micro-batches dispatched to all ranks in this update; None between updates
    _weights_digest: str | None
    _is_used: list[bool]  # per trainable parameter: whether a micro-batch of this update has given it a gradient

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
        """Set up the engine. See `SingleModelEngine` for the other arguments.

        Args:
            accumulator: Sums the micro-batch gradients of the trainable parameters.
            num_micro_batches: Number of micro-batches per update.
        """
        reject_closure(type(optimizer).__name__, optimizer, "trainer=full_batch")
        self._accumulator = accumulator
        trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._names = list(trainable)
        self._parameters = list(trainable.values())
        super().__init__(model, optimizer, runtime, grad_clip=grad_clip, micro_batch_shape=micro_batch_shape)
        self.micro_batches = MicroBatchRecords(num_micro_batches, device=runtime.device)
        if accumulator.is_order_independent:
            # A batched matmul may round differently for another number of matrices, and so for another world size.
            self._step_ranks = SINGLE_PROCESS

    @property
    def _reuses_gradient_buffers(self) -> bool:
        return True  # the accumulator's sums

    def compute_gradients(self, batch: Batch) -> tuple[Tensor, Sequence[Tensor | None]]:
        """Return a micro-batch's loss sum and gradients (None for unused parameters), valid until the next call.

        Raises:
            TrainingError: A parameter has a hook that this engine would skip.
        """
        if any(p._post_accumulate_grad_hooks for p in self._parameters):
            raise TrainingError(
                "trainer=full_batch sums gradients outside p.grad, so register_post_accumulate_grad_hook would never "
                "fire. Use register_hook, or a callback's on_before_optimizer_step."
            )
        loss_sum = self.compute_loss(batch)
        trainable = [p for p in self._parameters if p.requires_grad]  # a callback may have frozen some
        computed = iter(torch.autograd.grad(loss_sum, trainable, allow_unused=True))
        gradients = [next(computed) if p.requires_grad else None for p in self._parameters]
        return loss_sum.detach(), gradients

    def _is_left_out(self, p: nn.Parameter) -> bool:
        # The accumulator has no sum for such a parameter, so only a callback can have given it a gradient.
        return p.requires_grad if p.grad is None else super()._is_left_out(p)

    def densify(self, gradients: Sequence[Tensor | None]) -> list[Tensor]:
        """Replace missing gradients by zeros, and sparse gradients by dense gradients."""
        pairs = zip(self._parameters, gradients, strict=True)
        return [torch.zeros_like(p) if g is None else g.to_dense() for p, g in pairs]

    @contextmanager
    def dry_run(self, update: Update, index: int) -> Iterator[None]:
        """Run the enclosed code with a micro-batch's random numbers, and undo its changes to the model's buffers."""
        non_persistent = {name: buffer.clone() for name, buffer in get_non_persistent_buffers(self._model).items()}
        try:
            with seed_micro_batch(self._model, update, index), preserve_buffers(self._model):
                yield
        finally:
            load_non_persistent_buffers(self._model, non_persistent)

    def calibrate(self, gradients: Sequence[Tensor]) -> None:
        """Set the fixed-point accumulator's scale from the first micro-batch's gradients, before the first update."""
        self._accumulator.calibrate(gradients)

    def verify_and_calibrate(self, verify: Callable[[FullBatchEngine], None]) -> None:
        """Run `verify`, which calibrates rank 0's fixed-point accumulator, and give every rank that scale."""
        verify(self)
        self.runtime.ranks.agree()
        self._accumulator.calibration = self.runtime.ranks.broadcast(self._accumulator.calibration)

    def build_probes(self, plan: TrainingPlan, run_dir: Path) -> list[Probe]:
        """Build the writer of every update's micro-batch losses."""
        return [MicroBatchWriter(run_dir, lambda: self.micro_batches)]

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Add this rank's next micro-batch. The batch is empty if the set has no micro-batch left for this rank."""
        ranks = self.runtime.ranks
        num_dispatched = self._num_dispatched or 0
        if len(batch.tokens):
            self.add(num_dispatched + ranks.rank, batch, update)
        self._begin_update()
        self._num_dispatched = min(num_dispatched + ranks.size, len(self.micro_batches.num_targets))

    def _begin_update(self) -> None:
        """Start a new update unless one is in progress."""
        if self._num_dispatched is None:
            self.micro_batches = MicroBatchRecords(len(self.micro_batches.num_targets), device=self.runtime.device)
            self._num_dispatched = 0

    def add(self, index: int, batch: Batch, update: Update) -> None:
        """Add the micro-batch with the given index. Micro-batches may be added in any order.

        Raises:
            ValueError: The micro-batch was already added in this update.
        """
        self._begin_update()
        with seed_micro_batch(self._model, update, index):
            loss_sum, raw_gradients = self.compute_gradients(batch)
        gradients = self.densify(raw_gradients)
        self._is_used = [is_used or g is not None for is_used, g in zip(self._is_used, raw_gradients, strict=True)]
        self.micro_batches.put(index, loss_sum, batch.num_targets)

        if (observer := self._get_active_observer(update)) is not None:
            contiguous = [g.contiguous() for g in gradients]
            observer.after_micro_batch(update, index, contiguous, loss_sum, batch.num_targets)
        self._accumulator.add(gradients)

    def step(self, scalars: Sequence[float | Tensor], update: Update) -> StepOutcome:
        """All-reduce the gradient and loss sums, then take one optimizer step."""
        if self.communication is not None:
            with self.communication.waiting():
                self._all_reduce()
            num_ranks = self.runtime.ranks.size
            self.communication.bytes_sent += count_all_reduce_bytes(self._accumulator.payload_bytes, num_ranks)

        num_missing = len(self.micro_batches.num_targets) - len(self.micro_batches.done)
        if num_missing:
            raise RuntimeError(f"update {update.number} is missing {num_missing} micro-batches of the fixed set")
        for p, g, is_used in zip(self._parameters, self._accumulator.finalize(), self._is_used, strict=True):
            p.grad = g if is_used else None  # the optimizer skips an unused parameter, as in a plain loop
        return self._optimizer_step(
            self.micro_batches.total_loss(), self.micro_batches.total_targets(), scalars, update
        )

    def _all_reduce(self) -> None:
        """Sum the gradients and merge the micro-batch records across ranks."""
        ranks = self.runtime.ranks
        if ranks.size == 1:
            return
        if not ranks.all_equal(self._num_dispatched or 0):
            raise RanksOutOfSync("cannot save a checkpoint: the ranks are not at the same micro-step")
        self._accumulator.all_reduce(ranks)
        self.micro_batches.all_reduce(ranks)

        num_users = torch.tensor(self._is_used, dtype=torch.int64)
        ranks.all_reduce([num_users])
        self._is_used = num_users.bool().tolist()

    def clear(self) -> None:
        """Reset the accumulated gradients for the next update."""
        self._clear_gradients()
        self._accumulator.clear()
        self._num_dispatched = None
        self._weights_digest = None
        self._is_used = [False] * len(self._parameters)

    @property
    def is_mid_update(self) -> bool:
        """True if the current update has accumulated at least one micro-batch."""
        return self._num_dispatched is not None

    @property
    def parameter_names(self) -> Sequence[str]:
        """Names of the trainable parameters, in the order of the gradients."""
        return self._names

    def _collect_state(self) -> dict[str, Any]:
        """Return the model, the optimizer state and the micro-batch records.

        If an update is in progress, the state also holds the gradient sum and a digest of the weights. All ranks must
        then call this method: the sums are moved to rank 0, and the other ranks continue from zero.
        """
        self.divergence_check.raise_if_diverged()
        accumulated: dict[str, Any] | None = None
        if self._num_dispatched is not None:
            self._all_reduce()
            if not self.runtime.ranks.is_rank_zero:
                self._reset_sums()
            if self._weights_digest is None:  # the weights are constant within an update
                self._weights_digest = self._digest_parameters(self._model.state_dict())
            accumulated = {"gradients": self._accumulator.state_dict(), "weights_sha256": self._weights_digest}
            unused = [name for name, is_used in zip(self._names, self._is_used, strict=True) if not is_used]
            if unused:
                accumulated["unused"] = unused
            if rank_buffers := self._rank_buffers.gather():
                accumulated["rank_buffers"] = rank_buffers

        full_batch_state = {
            "calibration": self._accumulator.calibration,
            "micro_batches": self.micro_batches.state_dict(),
        }
        return self._build_state_dict(accumulated) | full_batch_state

    def _load_state(self, state: dict[str, Any]) -> None:
        """Copy a saved state into the engine. Names, shapes and dtypes must match the model."""
        check_tensors("model", state["model"], self._model.state_dict())
        accumulated = state["accumulated"]
        if accumulated is not None:
            saved_sums = _by_name(self._names, accumulated["gradients"]["sums"])
            current_sums = _by_name(self._names, self._accumulator.state_dict()["sums"])
            check_tensors("accumulated gradient", saved_sums, current_sums)
            if accumulated["weights_sha256"] != self._digest_parameters(state["model"]):
                raise CorruptCheckpointError(
                    "checkpoint is corrupt: its accumulated gradients do not belong to its weights"
                )

        self._load_model_and_optimizer(state)
        self._accumulator.calibration = state["calibration"]
        self.micro_batches = MicroBatchRecords.from_state(state["micro_batches"], device=self.runtime.device)
        if accumulated is not None:
            self._accumulator.load_state_dict(accumulated["gradients"])
            self._num_dispatched = len(self.micro_batches.done)
            self._weights_digest = accumulated["weights_sha256"]
            self._is_used = [name not in accumulated.get("unused", ()) for name in self._names]
            self._rank_buffers.restore(accumulated.get("rank_buffers", []))
            if not self.runtime.ranks.is_rank_zero:
                self._reset_sums()

    def _digest_parameters(self, state: dict[str, Tensor]) -> str:
        """Compute the digest of a model state without its buffers, which may change within an update."""
        return compute_weights_digest({name: state[name] for name in self._names if name in state})

    def _reset_sums(self) -> None:
        """Drop this rank's sums, which rank 0 now holds."""
        self._accumulator.clear()
        self.micro_batches = MicroBatchRecords(len(self.micro_batches.num_targets), device=self.runtime.device)


def compute_weights_digest(weights: dict[str, Tensor]) -> str:
    """Compute the SHA-256 hex digest of the tensors' names and bytes, sorted by name."""
    digest = hashlib.sha256()
    for name, tensor in sorted(weights.items()):
        digest.update(name.encode())
        flat = tensor.detach().cpu().contiguous().view(-1)
        digest.update(flat.view(torch.uint8).numpy().data)
    return digest.hexdigest()


def _by_name(names: Sequence[str], tensors: Sequence[Tensor]) -> dict[str, Tensor]:
    return dict(zip(names, tensors, strict=True))
