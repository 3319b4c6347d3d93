"""One training stream for several ranks: a micro-step takes a micro-batch for each of them."""

from __future__ import annotations

from typing import final

import torch

from llama_c4.data.batch import Batch
from llama_c4.data.loading.loader import BlockStream, PartOfStream


@final
class RankStream(PartOfStream):
    """The part of a stream that one rank trains on; implements `BlockStream`.

    Of the blocks at [first, first + count) rank r takes the micro-batch [first + r·B, first + (r + 1)·B): the very ones
    that a single process takes one after another. What is left of an update may give the last ranks an empty batch.

    Args:
        stream: The whole stream.
        rank: r.
        micro_batch_size: B.
        context_length: T.
    """

    def __init__(self, stream: BlockStream, *, rank: int, micro_batch_size: int, context_length: int) -> None:
        super().__init__(stream)
        self._rank, self._size = rank, micro_batch_size
        nothing = torch.empty((0, context_length), dtype=torch.int64)
        self._nothing = Batch(nothing, nothing, 0)

    def batch(self, first: int, count: int) -> Batch:
        """This rank's blocks of a micro-step of all ranks, [0 … B, T]."""
        start = first + self._rank * self._size
        own = min(self._size, first + count - start)
        return self.whole.batch(start, own) if own > 0 else self._nothing
