"""Accumulate the measurements of each update over a logging window: the updates between two records.

The sums stay on the device until a record is due. With N packed workers, each measurement has N values.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from llama_c4.runtime.distributed.communication import Communication
from llama_c4.storage.metrics.records import Record


@dataclass(frozen=True, eq=False)
class StepOutcome:
    """The measurements of one update. Tensors stay on the device."""

    loss: Tensor
    """Mean loss per token, before the optimizer step; float64 [] or [N]."""
    grad_norm: Tensor
    """Norm of the whole update's mean gradient before clipping; float64 [] or [N]."""
    clipped: Tensor
    """Whether the gradient was scaled down; bool [] or [N]."""
    check: Callable[[], None] = lambda: None
    """Raises DivergedError if this update or an earlier unchecked update was not finite. Call before reporting."""
    details: Callable[[], Record] = dict
    """Computes additional fields of a training record. Must be called before the next update."""
    diverged: Mapping[int, str] = field(default_factory=dict)
    """Maps each worker that diverged in this update, and is now frozen, to the reason."""
    communication: Communication | None = None
    """Bytes sent and time spent waiting; None if the run has neither workers that mix nor several ranks."""
    seconds: tuple[float, float] | None = None
    """Training and elapsed time at the end of the update, if it is logged later; see `RunLogger.read_clock`."""
    num_targets: int | None = None
    """Targets of the update without padding, over all ranks; None if the engine does not report them."""
    extra_passes: int = 0
    """Further forward and backward passes over the update's data, which the optimizer's closure has run."""
    lr: float | Tensor | None = None
    """The run's learning rate in this update, if a callback has changed the schedule's."""

    def read_lr(self, scheduled_lr: float) -> float:
        """Return the learning rate that the update has used. Waits for the device if a callback has set a tensor."""
        return scheduled_lr if self.lr is None else float(self.lr)


@dataclass(frozen=True, kw_only=True)
class WindowStats:
    """The statistics of a window, copied to the host.

    Attributes:
        loss: Mean over the window's tokens. With workers, the mean of their finite losses.
        grad_norm: Gradient norm of the last update. With workers, the largest finite norm.
        clipped: Number of clipped updates, summed over workers.
        worker_losses: One loss per worker, NaN for a frozen worker; empty for a single model.
        worker_grad_norms: One gradient norm per worker, with the same conventions.
    """

    loss: float
    grad_norm: float
    clipped: int
    worker_losses: tuple[float, ...]
    worker_grad_norms: tuple[float, ...]


class Window:
    """Accumulates the token-weighted loss and the number of clipped updates since the last record.

    Attributes:
        updates: Updates in the window.
        targets: Number of tokens in these updates.
        computed_tokens: Number of tokens that they have passed forward and backward, with padding and extra passes.
    """

    def __init__(self) -> None:
        self.updates = 0
        self.targets = 0
        self.computed_tokens = 0
        self._loss_sum = torch.zeros((), dtype=torch.float64)
        self._clipped = torch.zeros((), dtype=torch.int64)

    def add(self, outcome: StepOutcome, *, targets: int) -> None:
        """Add an update of `targets` tokens, without host synchronization."""
        loss_sum = outcome.loss.detach().double() * targets  # [] or [N]
        clipped = outcome.clipped.sum()
        if self.updates:
            self._loss_sum = self._loss_sum.to(loss_sum.device) + loss_sum
            self._clipped = self._clipped.to(loss_sum.device) + clipped
        else:  # replace the initial zeros, because copying them to the device would synchronize
            self._loss_sum = loss_sum
            self._clipped = clipped
        self.updates += 1
        self.targets += targets

    def fetch(self, outcome: StepOutcome) -> WindowStats:
        """Copy the sums, and the gradient norm of the latest update (`outcome`), to the host in a single transfer.

        Raises:
            DivergedError: An update in the window had a non-finite loss or gradient.
        """
        outcome.check()
        norms = outcome.grad_norm.detach().double()
        parts = (self._loss_sum.view(-1), norms.view(-1), self._clipped.double().view(1))  # [N], [N], [1]
        host_values = torch.cat(parts).tolist()

        num_workers = norms.numel()
        losses = [loss_sum / self.targets for loss_sum in host_values[:num_workers]]
        grad_norms = host_values[num_workers:-1]
        has_worker_axis = norms.dim() == 1
        finite_losses = list(filter(math.isfinite, losses))
        return WindowStats(
            loss=math.fsum(finite_losses) / len(finite_losses) if finite_losses else losses[0],
            grad_norm=max(filter(math.isfinite, grad_norms), default=grad_norms[0]),
            clipped=int(host_values[-1]),
            worker_losses=tuple(losses) if has_worker_axis else (),
            worker_grad_norms=tuple(grad_norms) if has_worker_axis else (),
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the sums, for a checkpoint."""
        return {
            "updates": self.updates,
            "targets": self.targets,
            "computed_tokens": self.computed_tokens,
            "loss_sum": self._loss_sum,
            "clipped": self._clipped,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the output of `state_dict`."""
        self.updates = state["updates"]
        self.targets = state["targets"]
        self.computed_tokens = state.get("computed_tokens", self.targets)
        self._loss_sum = state["loss_sum"]
        self._clipped = state["clipped"]
