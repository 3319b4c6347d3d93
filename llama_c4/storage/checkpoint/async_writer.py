"""Asynchronous checkpointing: stage a copy of the state in host memory, then write it in a background thread.

Training blocks only for the copy and for a previous write that is still running. With one write at a time, the saved
checkpoint never lags by more than the save interval, and a slow disk shows up as a stall instead of a growing backlog.

The copy is complete when `start` returns. On a GPU it could overlap with the micro-steps until the next weight update,
but that would save only milliseconds per checkpoint.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent import futures
from typing import Any

import torch
from torch import Tensor

from llama_c4.runtime.hardware.memory import read_free_memory
from llama_c4.storage.checkpoint.format import count_tensor_bytes, to_plain


class AsyncWriter:
    """Writes one checkpoint at a time in the background, from a private copy of the state."""

    def __init__(self) -> None:
        self._staging = _StagingBuffers()
        self._pending: futures.Future[object] | None = None

    def start(self, state_dicts: Mapping[str, Any], write: Callable[[Mapping[str, Any]], object]) -> bool:
        """Copy the state and start writing the copy in the background. Call `wait` first.

        Args:
            state_dicts: Component name → state dict. The tensors may be modified as soon as this returns.
            write: Writes the copy to disk. It is called in the background thread.
        Returns:
            False, without starting a write, if the copy would take more than half of the free memory.
        """
        assert self._pending is None, "a write is still reading the staging buffers"
        if not self._staging.fits(state_dicts):
            return False
        executor = futures.ThreadPoolExecutor(1, thread_name_prefix="state")
        self._pending = executor.submit(write, self._staging.stage(state_dicts))
        executor.shutdown(wait=False)  # the thread exits after the write
        return True

    def wait(self) -> None:
        """Wait for the pending write and re-raise its error, if any."""
        if (pending := self._pending) is not None:
            futures.wait([pending])  # if this is interrupted, the write stays pending for the next call
            self._pending = None
            pending.result()

    def raise_if_failed(self) -> None:
        """Re-raise the error of a completed write, without blocking."""
        if self._pending is not None and self._pending.done():
            self.wait()


class _StagingBuffers:
    """Host buffers that are reused across checkpoints. Buffers for GPU tensors are pinned, for much faster copies."""

    def __init__(self) -> None:
        self._buffers: dict[tuple[torch.Size, torch.dtype, bool], list[Tensor]] = defaultdict(list)

    def fits(self, state_dicts: Mapping[str, Any]) -> bool:
        """Check that the buffers still to be allocated would take at most half of the free memory."""
        free_bytes = read_free_memory()
        return (
            free_bytes is None
            or 2 * (count_tensor_bytes(state_dicts) - count_tensor_bytes(self._buffers)) <= free_bytes
        )

    def stage(self, state_dicts: Mapping[str, Any]) -> dict[str, Any]:
        """Copy all tensors into the buffers, overwriting the previous checkpoint's copy."""
        reusable, self._buffers = self._buffers, defaultdict(list)

        def copy(tensor: Tensor) -> Tensor:
            key = (tensor.shape, tensor.dtype, tensor.is_cuda)
            if reusable[key]:
                buffer = reusable[key].pop()
            else:
                buffer = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=tensor.is_cuda)
            self._buffers[key].append(buffer)
            return buffer.copy_(tensor.detach(), non_blocking=True)

        copies = {name: to_plain(state_dict, key_path=name, convert=copy) for name, state_dict in state_dicts.items()}
        if torch.cuda.is_initialized():
            torch.cuda.current_stream().synchronize()
        return copies
