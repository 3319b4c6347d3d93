"""A batch of token sequences, and the host buffer that assembles it."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

IGNORE_INDEX = -100
"""Target value that the loss ignores."""


@dataclass(frozen=True, eq=False)
class Batch:
    """B sequences of T tokens, where T is the context length.

    Attributes:
        tokens: Inputs, int64 [B, T]; 0 where a sequence is padded.
        targets: The next token after each input, int64 [B, T]; -100 where a sequence is padded.
        num_targets: Number of target tokens, excluding padding.
        ends_update: True in the last micro-step of an update, whose backward pass may overlap communication.
    """

    tokens: Tensor
    targets: Tensor
    num_targets: int
    ends_update: bool = False


def split_among_workers(batch: Batch, num_workers: int) -> Batch:
    """Split a batch among N decentralized workers: worker i gets rows i, i + N, i + 2N, ….

    Args:
        batch: Consecutive sequences of the stream, [N·B, T].
        num_workers: N.
    Returns:
        Views of shape [N, B, T]. `num_targets` is still the total over all workers.
    Raises:
        ValueError: The number of rows is not a multiple of N.
    """
    num_rows = batch.tokens.shape[0]
    if num_workers < 1 or num_rows % num_workers:
        raise ValueError(f"{num_rows} rows cannot be split evenly among {num_workers} workers")

    def split(values: Tensor) -> Tensor:
        return values.unflatten(0, (num_rows // num_workers, num_workers)).transpose(0, 1)  # [N·B, T] → [N, B, T]

    return Batch(split(batch.tokens), split(batch.targets), batch.num_targets)


class BatchBuffer:
    """Collects rows of T + 1 tokens, converting them to int64 directly in the buffer that is sent to the device.

    On CUDA, inputs and targets share one pinned tensor [2, B, T], which is transferred in a single non-blocking copy.
    The buffer can be dropped immediately, because torch's pinned allocator does not reuse the memory until the copy has
    finished. On CPU, inputs and targets are two NumPy arrays, because creating and splitting tensors would cost as much
    as filling them.
    """

    def __init__(self, num_rows: int, *, context_length: int, device: torch.device) -> None:
        self._device = device
        self._num_targets = num_rows * context_length
        if device.type == "cuda":
            self._pinned = torch.empty((2, num_rows, context_length), dtype=torch.int64, pin_memory=True)
            self._tokens, self._targets = self._pinned.numpy()
        else:
            self._tokens = np.empty((num_rows, context_length), dtype=np.int64)
            self._targets = np.empty_like(self._tokens)

    def put(self, start: int, rows: np.ndarray) -> None:
        """Copy rows [n, T + 1] into the batch from row `start` on. Targets are the inputs shifted by one."""
        destination = slice(start, start + len(rows))
        np.copyto(self._tokens[destination], rows[:, :-1])
        np.copyto(self._targets[destination], rows[:, 1:])

    def pad(self, row: int, num_targets: int) -> None:
        """Pad a row after its first `num_targets` positions with input 0 and target -100."""
        self._tokens[row, num_targets:] = 0
        self._targets[row, num_targets:] = IGNORE_INDEX
        self._num_targets -= self._tokens.shape[1] - num_targets

    def pad_after(self, eos_id: int) -> None:
        """Pad each row from its first EOS input on. The EOS is the row's last target."""
        is_padding = self._tokens == eos_id  # a stored row is filled with EOS, which never occurs inside a document
        self._tokens[is_padding] = 0
        self._targets[is_padding] = IGNORE_INDEX
        self._num_targets -= int(np.count_nonzero(is_padding))

    def to_batch(self) -> Batch:
        """Return the batch on its device. On CUDA, the copy is queued on the current stream."""
        if self._device.type == "cuda":
            tokens, targets = self._pinned.to(self._device, non_blocking=True)
        else:
            tokens = torch.from_numpy(self._tokens)
            targets = torch.from_numpy(self._targets)
        return Batch(tokens, targets, self._num_targets)
