"""Define the interface of the training stream, and open the configured loader.

Loader v2, the default, reads groups of shards in file order and shuffles the sequences within each group. Loader v1 is
the scheme of the sweeps published at github.com/WangZesen/tiny-llm. It cuts the prefix of the cache that the run needs
into ranges, and shuffles the ranges and then the sequences within each range. Its order depends on the token budget, so
a run that uses it cannot be extended.

There are no DataLoader worker processes. Copying a batch through shared memory would cost more than assembling it:
indexing into shards that are already in memory delivers hundreds of millions of tokens per second, far more than these
models consume.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Protocol

import torch

from llama_c4.config.errors import DataError
from llama_c4.config.schema import DataConfig
from llama_c4.data.batch import Batch
from llama_c4.data.cache import TokenCache
from llama_c4.data.cache_match import find_capacity_error
from llama_c4.data.fixed_set import FixedSetStream
from llama_c4.data.loading.shuffle_order import GroupOrder, RangeOrder, build_multi_pass_order
from llama_c4.data.loading.shuffled_stream import OrderSettings, ShuffledStream


class SequenceStream(Protocol):
    """The ordered training sequences: a pure function of cache, seed and position, with no state except buffers."""

    def batch(self, first: int, count: int) -> Batch:
        """Return the sequences at positions [first, first + count). Any order works, but reading in order is fastest.

        Raises:
            ValueError: The positions are out of range, or the stream is closed.
            DataError: The tokens cannot be read. This also closes the stream.
        """

    def state_dict(self, position: int) -> dict[str, Any]:
        """Return the loader version, the settings that determine the order, and the position (sequences consumed)."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue in the order of a saved stream. The caller keeps the position.

        If the cache was extended since, passes keep their saved length.

        Raises:
            CheckpointError: A setting that determines the order differs. The message shows both values.
        """

    def digest(self, num_sequences: int) -> str:
        """Hash the content and order of the first `num_sequences` sequences; see `compute_stream_digest`."""

    def close(self) -> None:
        """Stop the background thread and free the buffers. Idempotent."""


class StreamWrapper:
    """Base class for streams that divide an inner stream among ranks or workers. The inner stream holds the state."""

    def __init__(self, stream: SequenceStream) -> None:
        self.stream = stream

    def state_dict(self, position: int) -> dict[str, Any]:
        return self.stream.state_dict(position)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.stream.load_state_dict(state)

    def digest(self, num_sequences: int) -> str:
        return self.stream.digest(num_sequences)

    def close(self) -> None:
        self.stream.close()


def build_stream(
    data: DataConfig,
    cache: TokenCache,
    *,
    context_length: int,
    seed: int | None,
    total_sequences: int,
    device: torch.device,
    num_workers: int = 1,
    is_full_batch: bool = False,
) -> SequenceStream:
    """Open the training stream: a fixed subset if `data.fixed_tokens` is set, otherwise the loader in `data.loader`.

    Args:
        data: The data config.
        cache: The prepared cache.
        context_length: T, tokens per sequence.
        seed: Shuffle seed; None keeps file order.
        total_sequences: Number of sequences that training will read.
        device: Device of the batches.
        num_workers: Number of workers that share the sequences.
        is_full_batch: Whether every optimizer step uses the entire fixed subset, which is then read in file order.
    Raises:
        DataError: The cache has too few sequences. The message shows how to prepare enough.
    """
    error = find_capacity_error(
        cache, data, needed_sequences=total_sequences, context_length=context_length, num_workers=num_workers
    )
    if error is not None:
        raise DataError(error)

    if not data.shuffle_blocks:
        seed = None
    if data.fixed_tokens is not None:
        return FixedSetStream(
            cache,
            num_sequences=data.fixed_tokens // context_length,
            context_length=context_length,
            seed=None if is_full_batch else seed,
            device=device,
        )
    if data.loader == "v2":
        assert data.shuffle_group_size is not None
        return open_group_stream(
            cache,
            context_length=context_length,
            group_size=data.shuffle_group_size,
            seed=seed,
            total_sequences=total_sequences,
            device=device,
            prefetch=data.prefetch,
            passes=data.passes,
        )

    assert data.buffer_size_mib is not None
    # If the cache is smaller than the budget, each pass covers the entire training split.
    prefix_sequences = min(total_sequences, cache.train.num_sequences(context_length))
    build_order = partial(
        RangeOrder, prefix_sequences, buffer_size_mib=data.buffer_size_mib, context_length=context_length, seed=seed
    )
    settings: OrderSettings = {
        "version": 1,
        "cache_identity": cache.identity,
        "context_length": context_length,
        "buffer_size_mib": data.buffer_size_mib,
        "total_blocks": total_sequences,
        "seed": seed,
    }
    return ShuffledStream(
        cache,
        build_multi_pass_order(build_order, data.passes),
        context_length=context_length,
        device=device,
        prefetch=data.prefetch,
        num_positions=total_sequences,
        settings=settings,
    )


def open_group_stream(
    cache: TokenCache,
    *,
    context_length: int,
    group_size: int,
    seed: int | None,
    total_sequences: int,
    device: torch.device,
    prefetch: bool,
    passes: int = 1,
) -> ShuffledStream:
    """Open the training split of a cache in the order of `GroupOrder`.

    Args:
        cache: The token cache.
        context_length: T, tokens per sequence.
        group_size: Number of consecutive shards that are shuffled together.
        seed: Shuffle seed; None keeps file order.
        total_sequences: Number of sequences that training will read. Limits prefetching, but does not change the order.
        device: Device of the batches.
        prefetch: Read the next group in a background thread. Does not change the order.
        passes: Maximum number of passes over the groups.
    """
    build_order = partial(GroupOrder, cache.train, group_size=group_size, context_length=context_length, seed=seed)
    order = build_multi_pass_order(build_order, passes)
    settings: OrderSettings = {
        "version": 2,
        "cache_identity": cache.identity,
        "context_length": context_length,
        "shuffle_group_size": group_size,
        "seed": seed,
    }
    return ShuffledStream(
        cache,
        order,
        context_length=context_length,
        device=device,
        prefetch=prefetch,
        num_positions=min(total_sequences, order.capacity),
        settings=settings,
    )
