"""Writes states while training goes on: a copy is taken at once, and a thread makes the file of it.

Training waits for the copy alone, and for the write before if that is not done yet: one at a time, so a state is never
further behind than the cadence says, and a disk that cannot keep up is felt instead of hidden.

The copy is complete when `start` returns. On a GPU it could go on beside the next micro-steps until the weights change,
which would save some milliseconds every ten minutes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent import futures
from typing import Any

import torch
from torch import Tensor

from llama_c4.checkpoint.format import tensor_bytes, to_plain
from llama_c4.runtime.hardware.memory import free_memory_bytes


class BackgroundWriter:
    """At most one write at a time, of a copy that nobody else changes."""

    def __init__(self) -> None:
        self._copies = _Copies()
        self._writing: futures.Future[object] | None = None

    def start(self, parts: Mapping[str, Any], write: Callable[[Mapping[str, Any]], object]) -> bool:
        """Copy the parts of a state, and write the copy beside what follows; after `wait`.

        Args:
            parts: Name → state, with live tensors that may change as soon as this returns.
        Returns:
            False where the copy would take more than half of the memory that is free: nothing was done then.
        """
        assert self._writing is None, "the copy that is being written would be overwritten"
        if not self._copies.fits(parts):
            return False
        thread = futures.ThreadPoolExecutor(1, thread_name_prefix="state")
        self._writing = thread.submit(write, self._copies.take(parts))
        thread.shutdown(wait=False)  # it ends with the write
        return True

    def wait(self) -> None:
        """Let the write in progress end, and raise the error that it met."""
        if (writing := self._writing) is not None:
            futures.wait([writing])  # an interrupt here leaves it in progress, for whoever waits next
            self._writing = None
            writing.result()

    def raise_failure(self) -> None:
        """Raise the error of a write that has ended; does not wait."""
        if self._writing is not None and self._writing.done():
            self.wait()


class _Copies:
    """Copies of tensors in memory of the host that is kept for the next state; page-locked for those of a GPU, which
    reach it several times as fast."""

    def __init__(self) -> None:
        self._kept: dict[tuple[torch.Size, torch.dtype, bool], list[Tensor]] = defaultdict(list)

    def fits(self, parts: Mapping[str, Any]) -> bool:
        """Whether as much memory stays free as the copies take anew."""
        free = free_memory_bytes()
        return free is None or 2 * (tensor_bytes(parts) - tensor_bytes(self._kept)) <= free

    def take(self, parts: Mapping[str, Any]) -> dict[str, Any]:
        """Copy all tensors; those of the state before are overwritten."""
        known, self._kept = self._kept, defaultdict(list)

        def copy(tensor: Tensor) -> Tensor:
            kind = (tensor.shape, tensor.dtype, tensor.is_cuda)
            if known[kind]:
                place = known[kind].pop()
            else:
                place = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=tensor.is_cuda)
            self._kept[kind].append(place)
            return place.copy_(tensor.detach(), non_blocking=True)

        copies = {name: to_plain(part, place=name, take=copy) for name, part in parts.items()}
        if torch.cuda.is_initialized():
            torch.cuda.current_stream().synchronize()
        return copies
