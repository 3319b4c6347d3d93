"""Whether losses and gradient norms are finite: known at once, or without making the host wait for its device."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from llama_c4.config.errors import DivergedError
from llama_c4.optim.clipping import is_fused_adamw
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.checks import not_finite
from llama_c4.training_plan import Update

MOST_UNREAD = 1000
"""Updates after which the host looks though nobody asked, so that what is kept for it stays small."""

UnreadUpdate = tuple[Update, Sequence[float | Tensor], Tensor]
"""Update, learning rates of the workers, their losses and norms [2, N]."""


class FiniteCheck:
    """Ends a run at the first update whose loss or gradient norm is not finite.

    Where the host would have to wait for the device, it looks only when somebody needs to know, which is before
    anything is told, measured or saved. Until then the device leaves out that update's step and all that follow.

    Attributes:
        skip: For the optimizer, float32 []: 1 from the first such update on; None where the host looks before the step.
    """

    def __init__(self, runtime: Runtime, optimizer: torch.optim.Optimizer) -> None:
        """
        Args:
            runtime: Says whether reading makes the host wait. Several ranks wait for each other in every update anyway.
            optimizer: Of the steps. Only torch's fused AdamW can leave one out by itself.
        """
        is_deferred = runtime.is_asynchronous and runtime.ranks.size == 1 and is_fused_adamw(optimizer)
        self.skip = torch.zeros((), dtype=torch.float32, device=runtime.device) if is_deferred else None
        self._unread: list[UnreadUpdate] = []

    def watch(self, update: Update, loss: Tensor, norm: Tensor, lrs: Sequence[float | Tensor]) -> None:
        """Before the step of an update.

        Args:
            loss, norm: float64 [] or [N].
            lrs: Of the one model, or of every worker.
        """
        pair = torch.stack((loss, norm)).view(2, -1)
        if self.skip is None:
            _raise_if_diverged([(update, lrs, pair)])
            return
        self.skip.copy_(torch.maximum(self.skip, (~pair.isfinite()).any()))  # in place, as a graph remembers it
        self.note(update, loss, norm, lrs)

    def note(self, update: Update, loss: Tensor, norm: Tensor, lrs: Sequence[float | Tensor]) -> None:
        """Keep for `read` what the device has looked at already."""
        self._unread.append((update, lrs, torch.stack((loss, norm)).view(2, -1)))
        if len(self._unread) == MOST_UNREAD:
            self.read()

    @contextmanager
    def unnoted(self) -> Iterator[None]:
        """What is watched inside is a recording, and no update yet."""
        kept, self._unread = self._unread, []
        try:
            yield
        finally:
            self._unread = kept

    def read(self) -> None:
        """Look at every update that nobody has looked at.

        Raises:
            DivergedError: one was not finite; parameters and optimizer are those before it. Raised at every call then.
        """
        if self._unread:
            _raise_if_diverged(self._unread)
            self._unread = []

    def forget(self) -> None:
        """Another state was loaded."""
        self._unread = []
        if self.skip is not None:
            self.skip.zero_()


def _raise_if_diverged(watched: Iterable[UnreadUpdate]) -> None:
    updates, lrs, pairs = zip(*watched, strict=True)
    for update, own_lrs, (losses, norms) in zip(updates, lrs, torch.stack(pairs).tolist(), strict=True):
        for worker, (loss, norm, lr) in enumerate(zip(losses, norms, own_lrs, strict=True)):
            if not (math.isfinite(loss) and math.isfinite(norm)):
                raise DivergedError(not_finite(update, loss, norm, float(lr), worker=worker))
