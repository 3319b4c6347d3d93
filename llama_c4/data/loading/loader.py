"""Define the interface of the training stream, and open the configured loader.

The stream yields sequences, which the code calls `blocks`. There are no DataLoader worker processes. Copying a batch
through shared memory would cost more than assembling it: indexing into shards that are already in memory delivers
hundreds of millions of tokens per second, far more than these models consume.

In decentralized training with N workers (model replicas), one `batch` call returns B sequences for each
worker, N·B in total. Worker i gets sequences i, i + N, i + 2N, … of the entire stream, so the workers partition the
stream.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

import torch

from llama_c4.config.errors import DataError
from llama_c4.config.schema import DataConfig
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import find_capacity_error
from llama_c4.data.fixed_set import FixedSetStream
from llama_c4.data.loading.loader_v1 import open_range_stream
from llama_c4.data.loading.loader_v2 import open_group_stream


class BlockStream(Protocol):
    """The ordered training blocks: a pure function of cache, seed and position, with no state except buffers."""

    def batch(self, first: int, count: int) -> Batch:
        """Return the sequences at positions [first, first + count). Any order works, but reading in order is fastest.

        Raises:
            ValueError: The positions are out of range, or the stream is closed.
            DataError: The tokens cannot be read. This also closes the stream.
        """

    def state_dict(self, cursor: int) -> dict[str, Any]:
        """Return the loader version, the settings that determine the order, and `cursor` (sequences consumed)."""

    def check_state(self, state: Mapping[str, Any]) -> None:
        """Raise CheckpointError if a setting differs from the saved state. The message shows both values."""

    def digest(self, num_blocks: int) -> str:
        """Hash the content and order of the first `num_blocks` sequences; see the `digest` module."""

    def close(self) -> None:
        """Stop the background thread and free the buffers. Idempotent."""


class StreamWrapper:
    """Base class for streams that divide an inner stream among ranks or workers. The inner stream holds the state."""

    def __init__(self, stream: BlockStream) -> None:
        self.stream = stream

    def state_dict(self, cursor: int) -> dict[str, Any]:
        return self.stream.state_dict(cursor)

    def check_state(self, state: Mapping[str, Any]) -> None:
        self.stream.check_state(state)

    def digest(self, num_blocks: int) -> str:
        return self.stream.digest(num_blocks)

    def close(self) -> None:
        self.stream.close()


def build_stream(
    data: DataConfig,
    cache: TokenCache,
    *,
    context_length: int,
    seed: int | None,
    total_blocks: int,
    device: torch.device,
    num_workers: int = 1,
    is_full_batch: bool = False,
) -> BlockStream:
    """Open the training stream: a fixed subset if `data.fixed_tokens` is set, otherwise the loader in `data.loader`.

    Args:
        data: The data config.
        cache: The prepared cache.
        context_length: T, tokens per sequence.
        seed: Shuffle seed; None keeps file order.
        total_blocks: Number of sequences that training will read.
        device: Device of the batches.
        num_workers: Number of model replicas that share the sequences.
        is_full_batch: Whether every optimizer step uses the entire fixed subset, which is then read in file order.
    Raises:
        DataError: The cache has too few sequences. The message shows how to prepare enough.
    """
    error = find_capacity_error(
        cache, data, needed_blocks=total_blocks, context_length=context_length, num_workers=num_workers
    )
    if error is not None:
        raise DataError(error)
    seed = seed if data.shuffle_blocks else None
    if data.fixed_tokens is not None:
        return FixedSetStream(
            cache,
            num_blocks=data.fixed_tokens // context_length,
            context_length=context_length,
            seed=None if is_full_batch else seed,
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
