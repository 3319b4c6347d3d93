"""Read a split's sequences by index, without shuffling. T is the context length.

Validation reads its data this way. Unlike in training, a partial final sequence is padded and included.
"""

from collections.abc import Iterator, Sequence

import numpy as np
import torch

from llama_c4.data.batch import Batch, BatchBuffer
from llama_c4.data.cache import TokenSplit

_READ_TOKENS = 1 << 24
"""Maximum number of tokens in one read of consecutive sequences."""


def count_sequences_with_remainder(split: TokenSplit, context_length: int) -> int:
    """Count the sequences of a split, including a partial final sequence. Sequence packing never leaves one."""
    num_full = split.num_sequences(context_length)
    remaining_tokens = split.num_tokens - num_full * split.sequence_stride(context_length)
    if remaining_tokens > 1:  # at least one input and its target
        return num_full + 1
    return num_full


def select_evenly_spaced_sequences(num_sequences: int, *, max_sequences: int) -> np.ndarray:
    """Select n = min(max_sequences, num_sequences) evenly spaced indices: floor(i · num_sequences / n) for i < n."""
    count = min(max_sequences, num_sequences)
    return np.arange(count) * num_sequences // count


def read_sequences(
    split: TokenSplit, indices: Sequence[int] | np.ndarray, *, context_length: int, device: torch.device
) -> Batch:
    """Read sequences of a split, merging the reads of consecutive sequences.

    Sequence i is tokens [iS, iS + T], where the stride S is T, or T + 1 with sequence packing. The inputs are the first
    T tokens, and the targets are shifted by one. A partial final sequence is padded with input 0 and target -100.

    Args:
        split: The split to read.
        indices: Sequence indices, in the order of the batch's rows.
        context_length: Tokens per sequence.
        device: Device of the batch.
    Raises:
        IndexError: An index is out of range.
        DataError: A shard is truncated.
    """
    rows, num_targets = _read_rows(split, indices, context_length)
    return _to_batch(rows, num_targets, device)


class InMemorySequences:
    """Sequences that are read once, in a single pass over the split, and kept in memory in its token type.

    Args:
        split: The split to read.
        indices: Ascending sequence indices.
        context_length: Tokens per sequence.
    """

    def __init__(self, split: TokenSplit, indices: Sequence[int] | np.ndarray, *, context_length: int) -> None:
        self._rows, self._num_targets = _read_rows(split, indices, context_length)

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def context_length(self) -> int:
        """T, tokens per sequence."""
        return self._rows.shape[1] - 1

    def batches(self, batch_size: int, *, device: torch.device) -> Iterator[Batch]:
        """Yield all sequences in order. The last batch may be smaller."""
        for start in range(0, len(self), batch_size):
            batch_slice = slice(start, start + batch_size)
            yield _to_batch(self._rows[batch_slice], self._num_targets[batch_slice], device)

    def gather(self, positions: np.ndarray, *, device: torch.device) -> Batch:
        """Return a batch of the sequences at the given positions in this collection."""
        return _to_batch(self._rows[positions], self._num_targets[positions], device)


def _read_rows(
    split: TokenSplit, indices: Sequence[int] | np.ndarray, context_length: int
) -> tuple[np.ndarray, np.ndarray]:
    """Read zero-padded rows, [B, T + 1], and the number of targets in each row, int64 [B]."""
    indices = np.asarray(indices, dtype=np.int64)
    num_sequences = count_sequences_with_remainder(split, context_length)
    if indices.size and (indices.min() < 0 or indices.max() >= num_sequences):
        raise IndexError(
            f"indices {indices.min()} to {indices.max()} exceed the {num_sequences} sequences of the "
            f"{split.name} split ({split.num_tokens} tokens, context_length {context_length})"
        )

    rows = np.zeros((len(indices), context_length + 1), dtype=split.dtype)
    token_offsets = indices * split.sequence_stride(context_length)
    num_targets = np.minimum(context_length, split.num_tokens - 1 - token_offsets)

    # Consecutive sequences share one read. A read starts at row 0 and after each jump in the indices.
    is_first_in_read = np.diff(indices, prepend=indices[:1] - 2) != 1
    is_first_in_read[:: max(1, _READ_TOKENS // context_length)] = True  # caps the size of each read's buffer
    first_rows = np.flatnonzero(is_first_in_read)
    end_rows = np.append(first_rows, len(indices))[1:]
    for first, end in zip(first_rows, end_rows, strict=True):
        first_token = int(token_offsets[first])
        last_token = int(token_offsets[end - 1] + num_targets[end - 1])
        tokens = split.read(first_token, last_token + 1 - first_token)
        row_starts = token_offsets[first:end] - first_token
        for row, start, count in zip(rows[first:end], row_starts, num_targets[first:end], strict=True):
            row[: count + 1] = tokens[start : start + count + 1]

    if split.padding_id is not None:
        num_targets = np.count_nonzero(rows != split.padding_id, axis=1)
    return rows, num_targets


def _to_batch(rows: np.ndarray, num_targets: np.ndarray, device: torch.device) -> Batch:
    context_length = rows.shape[1] - 1
    buffer = BatchBuffer(len(rows), context_length=context_length, device=device)
    buffer.put(0, rows)
    for row in np.flatnonzero(num_targets < context_length):
        buffer.pad(int(row), int(num_targets[row]))
    return buffer.to_batch()
