"""Blocks of a split by their index, as validation takes them: in file order, the padded rest included."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import torch

from llama_c4.data.batch import Batch, BatchBuffer
from llama_c4.data.cache import TokenSplit

_READ_TOKENS = 1 << 24
"""Of a run of neighbours, so many are read in one piece."""


def num_blocks_with_rest(split: TokenSplit, context_length: int) -> int:
    """Blocks of a split when the rest behind the last full one counts as a block; packed rows leave none."""
    full = split.num_blocks(context_length)
    return full + (full * split.distance(context_length) < split.num_tokens - 1)


def even_blocks(num_blocks: int, *, wanted: int) -> np.ndarray:
    """Choose n = min(wanted, num_blocks) blocks, floor(i · num_blocks / n) for i = 0, 1, …: ascending int64."""
    count = min(wanted, num_blocks)
    return np.arange(count) * num_blocks // count


def read_blocks(
    split: TokenSplit, indices: Sequence[int] | np.ndarray, *, context_length: int, device: torch.device
) -> Batch:
    """Read blocks of a split; runs of neighbours are read in one piece.

    Block i is tokens [iS, iS + T], S the distance of two: the inputs are the first T, the targets the same shifted by
    one. The index behind the last full block is the rest, if there is one, padded with input 0 and target -100.

    Args:
        split: Where the tokens lie.
        indices: Which blocks, in the order of the batch's rows.
        context_length: T.
        device: Where the batch is wanted.
    Raises:
        IndexError: A block that the split does not have.
        DataError: A file that is shorter than it should be.
    """
    rows, num_targets = _read_rows(split, indices, context_length)
    return _to_batch(rows, num_targets, device)


class KeptBlocks:
    """Blocks that were read once, in one pass over the split, and are kept as uint16 in memory.

    Args:
        split: Where the tokens lie.
        indices: Which blocks, ascending.
        context_length: T.
    """

    def __init__(self, split: TokenSplit, indices: Sequence[int] | np.ndarray, *, context_length: int) -> None:
        self._rows, self._num_targets = _read_rows(split, indices, context_length)

    @classmethod
    def of_rows(cls, rows: np.ndarray) -> KeptBlocks:
        """Whole blocks that lie in memory or in a mapped file already, uint16 [B, T + 1]."""
        kept = cls.__new__(cls)
        kept._rows, kept._num_targets = rows, np.full(len(rows), rows.shape[1] - 1)
        return kept

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def context_length(self) -> int:
        """T."""
        return self._rows.shape[1] - 1

    def batches(self, batch_size: int, *, device: torch.device) -> Iterator[Batch]:
        """All kept blocks in their order; the last batch may be smaller."""
        for at in range(0, len(self), batch_size):
            part = slice(at, at + batch_size)
            yield _to_batch(self._rows[part], self._num_targets[part], device)

    def at(self, places: np.ndarray, *, device: torch.device) -> Batch:
        """The kept blocks at these places of the indices, in this order."""
        return _to_batch(self._rows[places], self._num_targets[places], device)


def _read_rows(
    split: TokenSplit, indices: Sequence[int] | np.ndarray, context_length: int
) -> tuple[np.ndarray, np.ndarray]:
    """Rows of T + 1 tokens, uint16 [B, T + 1], zeros behind a rest; and the targets of each, int64 [B]."""
    blocks = np.asarray(indices, dtype=np.int64)
    available = num_blocks_with_rest(split, context_length)
    if blocks.size and (blocks.min() < 0 or blocks.max() >= available):
        raise IndexError(
            f"blocks {blocks.min()} to {blocks.max()} are not all among the {available} of the {split.name} split "
            f"({split.num_tokens} tokens, context_length {context_length})"
        )
    rows = np.zeros((len(blocks), context_length + 1), dtype=np.uint16)
    starts = blocks * split.distance(context_length)
    num_targets = np.minimum(context_length, split.num_tokens - 1 - starts)
    is_first = np.diff(blocks, prepend=blocks[:1] - 2) != 1
    is_first[:: max(1, _READ_TOKENS // context_length)] = True  # a fixed set of gigabytes is not held twice
    run_starts = np.flatnonzero(is_first)
    for first, end in zip(run_starts, np.append(run_starts, len(blocks))[1:], strict=True):
        begin = int(starts[first])
        tokens = split.read(begin, int(starts[end - 1] + num_targets[end - 1]) + 1 - begin)
        for row, start, count in zip(rows[first:end], starts[first:end] - begin, num_targets[first:end], strict=True):
            row[: count + 1] = tokens[start : start + count + 1]
    return rows, num_targets


def _to_batch(rows: np.ndarray, num_targets: np.ndarray, device: torch.device) -> Batch:
    context_length = rows.shape[1] - 1
    buffer = BatchBuffer(len(rows), context_length=context_length, device=device)
    buffer.put(0, rows)
    for place in np.flatnonzero(num_targets < context_length):
        buffer.pad(int(place), int(num_targets[place]))
    return buffer.to_batch()
