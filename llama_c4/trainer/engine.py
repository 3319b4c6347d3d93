"""Interfaces between the training loop, its engines and its callbacks.

An engine implements one update (optimizer step) from micro-batches. A `Probe` is a callback between updates, and an
`UpdateObserver` provides hooks within an update. Workers are the model replicas of decentralized training.

All built-in engines derive from `AccumulatingEngine`. Engines that train a single model also derive from
`optimizer_step.SingleModelEngine`.

Checks shared by the training engines: non-finite losses, rank synchronization and checkpoint tensors.

Detection of non-finite losses and gradient norms, optionally without host synchronization.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError, DivergedError, TrainingError
from llama_c4.data.batch import Batch
from llama_c4.model.custom import EXTRA_STATE
from llama_c4.optim.clipping import is_fused_adamw
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.distributed.communication import CommunicationCounter
from llama_c4.runtime.distributed.ranks import Ranks
from llama_c4.storage.metrics.records import Record
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.training_plan import Progress, Update

MAX_PENDING_UPDATES = 1000
"""Maximum number of deferred checks. When it is reached, they are resolved, which bounds their memory."""

PendingUpdate = tuple[Update, Sequence[float | Tensor], Tensor]
"""(update, learning rates, losses and gradient norms [2, N]) for N decentralized workers; N = 1 for a single model."""


class DivergenceCheck:
    """Stops a run at the first update whose loss or gradient norm is not finite.

    If reading the values would force a host synchronization, the check is deferred until something is logged, evaluated
    or saved. In the meantime the device skips the optimizer step of the diverged update and of all later updates.

    Attributes:
        skip: The optimizer's `found_inf` flag, a float32 scalar. It becomes 1 when an update diverges, and stays 1.
            None if the check is not deferred.
    """

    def __init__(self, runtime: Runtime, optimizer: torch.optim.Optimizer, *, is_replicated: bool = False) -> None:
        """Choose between immediate and deferred checks.

        Args:
            runtime: Checks are deferred only on an asynchronous device.
            optimizer: Checks are deferred only for torch's fused AdamW, which can skip a step on the device.
            is_replicated: True if all ranks check the same all-reduced values, and therefore skip the same steps.
                Otherwise, checks are deferred only in a single process.
        """
        is_consistent = is_replicated or runtime.ranks.size == 1
        is_deferred = runtime.is_asynchronous and is_consistent and is_fused_adamw(optimizer)
        self.skip = torch.zeros((), dtype=torch.float32, device=runtime.device) if is_deferred else None
        self._pending: list[PendingUpdate] = []

    def check(self, update: Update, loss: Tensor, norm: Tensor, lrs: Sequence[float | Tensor]) -> None:
        """Check an update before its optimizer step, or defer the check.

        Args:
            loss: Mean loss, a float64 scalar or [N].
            norm: Gradient norm, of the same shape.
            lrs: Learning rate of each worker; one entry for a single model.
        """
        loss_and_norm = torch.stack((loss, norm)).view(2, -1)
        if self.skip is None:
            _raise_if_diverged([(update, lrs, loss_and_norm)])
            return
        self.skip.copy_(torch.maximum(self.skip, (~loss_and_norm.isfinite()).any()))  # in place, for CUDA graphs
        self.defer(update, loss, norm, lrs)

    def defer(self, update: Update, loss: Tensor, norm: Tensor, lrs: Sequence[float | Tensor]) -> None:
        """Queue an update for `raise_if_diverged`. The device must already have updated `skip` for it."""
        self._pending.append((update, lrs, torch.stack((loss, norm)).view(2, -1)))
        if len(self._pending) == MAX_PENDING_UPDATES:
            self.raise_if_diverged()

    @contextmanager
    def discard_deferred(self) -> Iterator[None]:
        """Discard the checks deferred inside the context. Used during graph capture, which runs no real update."""
        pending, self._pending = self._pending, []
        try:
            yield
        finally:
            self._pending = pending

    def raise_if_diverged(self) -> None:
        """Resolve all deferred checks.

        Raises:
            DivergedError: An update diverged. Parameters and optimizer state still have their values from before that
                update. Every later call raises the error again.
        """
        if self._pending:
            _raise_if_diverged(self._pending)
            self._pending = []

    def reset(self) -> None:
        """Drop the deferred checks and clear `skip`, after loading a checkpoint."""
        self._pending = []
        if self.skip is not None:
            self.skip.zero_()


def _raise_if_diverged(pending: Iterable[PendingUpdate]) -> None:
    updates, lrs, losses_and_norms = zip(*pending, strict=True)
    for update, worker_lrs, (losses, norms) in zip(updates, lrs, torch.stack(losses_and_norms).tolist(), strict=True):
        for worker, (loss, norm, lr) in enumerate(zip(losses, norms, worker_lrs, strict=True)):
            if not (math.isfinite(loss) and math.isfinite(norm)):
                raise DivergedError(format_divergence_error(update, loss, norm, float(lr), worker=worker))


__all__ = ["AccumulatingEngine", "Engine", "Probe", "Progress", "Record", "Recorder", "StepOutcome", "UpdateObserver"]


class Engine(Protocol):
    """A training method: accumulates gradients over micro-batches, then applies one optimizer update."""

    def accumulate(self, batch: Batch, update: Update) -> None:
        """Run forward and backward on a micro-batch and accumulate its gradient."""

    def apply(self, lr: float, update: Update) -> StepOutcome:
        """Check for divergence, clip the gradient, step the optimizer and clear the gradient.

        Args:
            lr: Learning rate of this update. With per-worker learning rates, the largest.

        Raises:
            TrainingError: The loss or gradient norm is not finite. Parameters and optimizer state are unchanged. To
                avoid a host synchronization, the error may be deferred to `StepOutcome.check` or to the next access
                to the weights; all optimizer steps until then are skipped.
        """

    def evaluation_model(self) -> nn.Module:
        """Return the model to evaluate; with several workers, the average of their weights.

        Call it only between updates, and do not modify the model. It is valid until the engine is next used.
        """

    def worker_models(self) -> Iterator[tuple[int, nn.Module]]:
        """Yield (index, model) for each worker that has not diverged; nothing for a single model.

        Each model is valid only until the next model is requested.
        """

    def state_dict(self) -> dict[str, Any]:
        """Return everything needed to resume. Tensors are not copied.

        If an update is in progress, the state includes the accumulated gradient.
        """

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a saved state. On a mismatch, raise CheckpointError and leave the engine unchanged."""


class Probe(Protocol):
    """A callback that measures the model between updates and returns a metrics record.

    It must leave weights, gradients, train/eval mode and RNG state bitwise unchanged.
    """

    def should_measure(self, update: Update) -> bool:
        """Return whether to measure after this update."""

    def measure(self, engine: Engine, progress: Progress) -> Record | None:
        """Measure the current model. Return None if there is nothing to log, e.g. if results go to a file."""


class UpdateObserver(Protocol):
    """Read-only hooks that are called during an update.

    Hooks must leave weights, gradients, train/eval mode and RNG state bitwise unchanged. Gradients are ordered like
    `named_parameters`. An observer that keeps state between updates must be registered as a checkpoint component.
    """

    def should_observe(self, update: Update) -> bool:
        """Return whether to call the hooks during this update. Other updates have no overhead.

        May be called at any time, and must give the same answer after resuming mid-update.
        """

    def after_micro_batch(
        self, update: Update, index: int, gradients: Sequence[Tensor], loss_sum: Tensor, num_targets: int
    ) -> None:
        """Observe one micro-batch. Called only by engines that compute its gradient separately (trainer=full_batch).

        Args:
            index: Zero-based index within the update. The same index is observed twice only if the run was killed
                and resumed from a checkpoint that was saved before this micro-batch.
            gradients: Gradients of the summed loss, valid only during the call.
            loss_sum: Loss summed over tokens, a scalar.
            num_targets: Number of tokens whose label is not ignored.
        """

    def before_step(self, update: Update, gradients: Sequence[Tensor], lr: float, loss: float) -> None:
        """Observe the update just before the optimizer step.

        Args:
            gradients: Gradients of the update's mean loss, before clipping. They are copies and may be kept.
            loss: Mean loss of the update.
        """

    def after_step(self, update: Update) -> None:
        """Observe the update just after the optimizer step."""


class Recorder(UpdateObserver, Probe, Protocol):
    """Records training statistics, with hooks both within and between updates. Its state is saved in checkpoints.

    On resume, `load_state_dict` is called before `begin`, unless the checkpoint was saved without a recorder.
    """

    num_rows_written: int
    """Number of rows written so far, one per measured update. The count continues when the run is resumed."""

    def begin(self, progress: Progress, log: Callable[[str], None], show: Callable[[Record], None]) -> None:
        """Discard rows and files newer than the restored position.

        Called before the first update, whenever the run starts or resumes.

        Args:
            progress: The restored position, or the start of the run.
            log: Receives status messages during long measurements.
            show: Receives each row after it has been written and `num_rows_written` has been incremented.
        """

    def seconds(self) -> dict[str, float]:
        """Return the seconds spent on each statistic, including the time before the run was last resumed."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is kept between updates."""

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        """Load a saved state."""


class AccumulatingEngine:
    """Base class that splits an `Engine` update into accumulation and a step, so that CUDA graphs can capture both.

    Attributes:
        divergence_check: Checks the loss and gradient norm of every update.
        observer: Optional hooks. Set it before the first update.
        communication: Counts bytes sent and waiting time; None if the engine does not communicate.
        collective_methods: The methods that, with several ranks, all ranks must call together.
        sums: The accumulation state of the current update, such as gradients, the loss sum and counters. After a CUDA
            graph replay, the replay's result is assigned to it.
    """

    _runtime: Runtime
    divergence_check: DivergenceCheck
    observer: UpdateObserver | None = None
    communication: CommunicationCounter | None = None
    collective_methods: tuple[str, ...] = ("state_dict",)
    sums: Any

    @property
    def is_mid_update(self) -> bool:
        """True if the current update has accumulated at least one micro-batch."""
        raise NotImplementedError

    def accumulate(self, batch: Batch, update: Update) -> None:
        """See `Engine.accumulate`."""
        raise NotImplementedError

    def flush_pending(self) -> None:
        """Run any queued micro-steps before `sums` is read. Only CUDA graph engines queue micro-steps."""

    def apply(self, lr: float, update: Update) -> StepOutcome:
        """See `Engine.apply`."""
        return self.step(self.step_scalars(lr, update), update)

    def step_scalars(self, lr: float, update: Update) -> Sequence[float]:
        """Return the scalar inputs of `step`, learning rates first."""
        return (lr,)

    def step(self, scalars: Sequence[float | Tensor], update: Update) -> StepOutcome:
        """Check for divergence, clip the gradient, step the optimizer and clear the gradient.

        Args:
            scalars: The result of `step_scalars`. During graph capture they are float32 scalar tensors on the device,
                and no observer is active.
        """
        raise NotImplementedError

    def graph_key(self, update: Update) -> int | None:
        """Return the key of the CUDA graph for this update's step, or None if the step needs a host synchronization."""
        return None if self.divergence_check.skip is None else 0

    def build_outcome(self, update: Update, loss: Tensor, norm: Tensor, clipped: Tensor) -> StepOutcome:
        """Package the metrics of an update for logging."""
        return StepOutcome(
            loss=loss,
            grad_norm=norm,
            clipped=clipped,
            check=self.divergence_check.raise_if_diverged,
            communication=self.communication.finish_update() if self.communication else None,
        )

    def param_groups(self) -> Iterator[dict[str, Any]]:
        """Iterate over the parameter groups of all optimizers."""
        raise NotImplementedError

    def clear(self) -> None:
        """Reset the accumulated gradients and losses for the next update."""
        raise NotImplementedError

    def state_dict(self) -> dict[str, Any]:
        """See `Engine.state_dict`."""
        raise NotImplementedError

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `Engine.load_state_dict`."""
        raise NotImplementedError


def format_divergence_error(update: Update, loss: float, norm: float, lr: float, *, worker: int) -> str:
    """Format the error message for an update whose loss or gradient norm is not finite."""
    quantity = "loss" if not math.isfinite(loss) else "gradient norm"
    return (
        f"the {quantity} of update {update.number} is not finite (worker {worker}, loss {loss:g}, "
        f"gradient norm {norm:g}, lr {lr:g}). The update was not applied, so the parameters are unchanged since "
        f"update {update.index}. Try a smaller optim.lr, a longer warm-up or runtime.precision=float32."
    )


class RanksOutOfSync(TrainingError):
    """Ranks are at different micro-steps, e.g. because a stop signal interrupted compilation on some of them."""


def check_ranks_in_sync(ranks: Ranks, micro_step: int) -> None:
    """Check that all ranks are at the same micro-step, so that their gradients can be all-reduced.

    Raises:
        RanksOutOfSync: The micro-steps differ.
        TrainingError: Another rank has exited.
    """
    if not ranks.all_equal(micro_step):
        raise RanksOutOfSync("cannot save a checkpoint: the ranks are not at the same micro-step")


def check_tensors(label: str, saved: Mapping[str, Tensor], current: Mapping[str, Tensor]) -> None:
    """Raise CheckpointError for the first saved tensor whose name, shape or dtype does not match the current one."""
    if mismatched := sorted(saved.keys() ^ current.keys()):
        raise CheckpointError(f"{label} in the checkpoint: unexpected or missing tensors {', '.join(mismatched)}")
    for name, tensor in saved.items():
        actual, expected = (tuple(tensor.shape), tensor.dtype), (tuple(current[name].shape), current[name].dtype)
        if actual != expected and not name.endswith(EXTRA_STATE):
            raise CheckpointError(
                f"{label} in the checkpoint: {name} is a tensor with shape and dtype {actual}, expected {expected}"
            )
