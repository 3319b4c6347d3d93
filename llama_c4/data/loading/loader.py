"""The training stream: its interface, and the choice between the loaders.

Worker processes are not used. Each batch would be copied through shared memory, which costs more than putting it
together: a plain gather out of a group in memory delivers hundreds of millions of targets per second, far more than
any model of this size consumes.

With N workers a global batch of N·B blocks is one call of `batch`; worker i owns rows i, i + N, i + 2N, … of the
stream, also across groups and epochs (`for_workers` gives that view), so the workers' blocks are disjoint and their
union is the stream.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

import torch

from llama_c4.config.errors import DataError
from llama_c4.config.schema import DataConfig
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import capacity_fault
from llama_c4.data.fixed_set import FixedSetStream
from llama_c4.data.loading.loader_v1 import open_range_stream
from llama_c4.data.loading.loader_v2 import open_group_stream


class BlockStream(Protocol):
    """The training blocks in their order: a pure function of cache, seed and position, with nothing to remember but
    buffers."""

    def batch(self, first: int, count: int) -> Batch:
        """The blocks at positions [first, first + count); any position may be asked for, neighbours are fast.

        Raises:
            ValueError: Positions outside the stream, or a closed stream.
            DataError: The tokens cannot be read; the stream is closed then.
        """

    def state_dict(self, cursor: int) -> dict[str, Any]:
        """What a checkpoint keeps: the loader's version, what its order depends on, and the committed cursor; all
        scalars."""

    def check_state(self, state: Mapping[str, Any]) -> None:
        """Raise CheckpointError, naming both sides, unless this stream continues the one that was saved."""

    def digest(self, num_blocks: int) -> str:
        """What the first blocks are and how they are ordered, as `digest_of`."""

    def close(self) -> None:
        """End the background thread and free the buffers; harmless when repeated."""


class PartOfStream:
    """A stream that deals out the blocks of another one, `whole`, has the state of that one."""

    def __init__(self, whole: BlockStream) -> None:
        self.whole = whole

    def state_dict(self, cursor: int) -> dict[str, Any]:
        return self.whole.state_dict(cursor)

    def check_state(self, state: Mapping[str, Any]) -> None:
        self.whole.check_state(state)

    def digest(self, num_blocks: int) -> str:
        return self.whole.digest(num_blocks)

    def close(self) -> None:
        self.whole.close()


def build_stream(
    data: DataConfig,
    cache: TokenCache,
    *,
    context_length: int,
    seed: int | None,
    total_blocks: int,
    device: torch.device,
    num_workers: int = 1,
    takes_whole_set: bool = False,
) -> BlockStream:
    """Open the training stream: over a fixed set, or the one that `data.loader` names.

    Args:
        data: The configuration of the data.
        cache: The prepared cache.
        context_length: T, targets of a block.
        seed: Seed of the order; None keeps the order of the files.
        total_blocks: Blocks that training will use.
        device: Where batches are wanted.
        num_workers: Among which the blocks are dealt out.
        takes_whole_set: Every update takes the whole fixed set, which then keeps the order of the file.
    Raises:
        DataError: The cache cannot give that many blocks; says what would be enough.
    """
    fault = capacity_fault(
        cache, data, needed_blocks=total_blocks, context_length=context_length, num_workers=num_workers
    )
    if fault is not None:
        raise DataError(fault)
    seed = seed if data.shuffle_blocks else None
    if data.fixed_tokens is not None:
        return FixedSetStream(
            cache,
            num_blocks=data.fixed_tokens // context_length,
            context_length=context_length,
            seed=None if takes_whole_set else seed,
            device=device,
        )
    if data.loader == "v1":
        assert data.buffer_size_mib is not None
        return open_range_stream(
            cache,
            context_length=context_length,
            buffer_size_mib=data.buffer_size_mib,
            seed=seed,
            total_blocks=total_blocks,
            device=device,
            prefetch=data.prefetch,
            passes=data.passes,
        )
    assert data.shuffle_group_size is not None
    return open_group_stream(
        cache,
        context_length=context_length,
        group_size=data.shuffle_group_size,
        seed=seed,
        total_blocks=total_blocks,
        device=device,
        prefetch=data.prefetch,
        passes=data.passes,
    )
