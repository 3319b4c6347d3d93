"""Shard the training stream across data-parallel ranks, one micro-batch per rank and micro-step."""

from __future__ import annotations

from typing import final

import torch

from llama_c4.data.batch import Batch
from llama_c4.data.loading.loader import BlockStream, StreamWrapper


@final
class RankStream(StreamWrapper):
    """The training stream of one data-parallel rank.

    From the sequences [first, first + count), rank r gets [first + r·B, first + (r + 1)·B). The ranks therefore get the
    micro-batches that a single process would read one after another. In the last gradient accumulation step before an
    optimizer step, some ranks may get empty batches.

    Args:
        stream: The global stream.
        rank: r, the index of this process.
        micro_batch_size: B, sequences per micro-batch.
        context_length: T, tokens per sequence.
    """

    def __init__(self, stream: BlockStream, *, rank: int, micro_batch_size: int, context_length: int) -> None:
        super().__init__(stream)
        self._rank, self._micro_batch_size = rank, micro_batch_size
        empty = torch.empty((0, context_length), dtype=torch.int64)
        self._empty_batch = Batch(empty, empty, 0)

    def batch(self, first: int, count: int) -> Batch:
        """Return this rank's share of the sequences [first, first + count), [b, T] with 0 <= b <= B."""
        start = first + self._rank * self._micro_batch_size
        num_rows = min(self._micro_batch_size, first + count - start)
        return self.stream.batch(start, num_rows) if num_rows > 0 else self._empty_batch
