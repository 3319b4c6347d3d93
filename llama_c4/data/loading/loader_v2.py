"""Loader v2, the default: read groups of shards in file order, and prefetch the next group in the background.

The sequences (`blocks` in the code) are shuffled within each group.
"""

from __future__ import annotations

import torch

from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.block_stream import Identity, ShuffledStream
from llama_c4.data.loading.shuffle_order import GroupOrder, build_multi_pass_order

VERSION = 2


def open_group_stream(
    cache: TokenCache,
    *,
    context_length: int,
    group_size: int,
    seed: int | None,
    total_blocks: int,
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
        total_blocks: Number of sequences that training will read. Limits prefetching, but does not change the order.
        device: Device of the batches.
        prefetch: Read the next group in a background thread. Does not change the order.
        passes: Maximum number of passes over the groups.
    """
    split = cache.train

    def build_order(pass_index: int) -> GroupOrder:
        return GroupOrder(
            [shard.num_tokens for shard in split.shards],
            group_size=group_size,
            context_length=context_length,
            seed=seed,
            complete=split.complete,
            pass_index=pass_index,
            stride=split.block_stride(context_length),
        )

    order = build_multi_pass_order(build_order, passes)
    identity: Identity = {
        "version": VERSION,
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
        num_positions=min(total_blocks, order.capacity),
        identity=identity,
    )
