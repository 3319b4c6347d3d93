"""Detection of non-finite losses and gradient norms, optionally without host synchronization."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from llama_c4.config.errors import DivergedError
from llama_c4.optim.clipping import is_fused_adamw
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.checks import format_divergence_error
from llama_c4.training_plan import Update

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
