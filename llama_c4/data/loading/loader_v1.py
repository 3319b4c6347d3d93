"""Loader v1, of the archived campaign: ranges of the selected prefix, shuffled globally and then each inside.

Its order depends on the budget, so a run cannot be extended with it; loader v2 is the default.
"""

from __future__ import annotations

import torch

from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.block_stream import Identity, ShuffledStream
from llama_c4.data.loading.shuffle_order import RangeOrder, in_passes

VERSION = 1


def open_range_stream(
    cache: TokenCache,
    *,
    context_length: int,
    buffer_size_mib: int,
    seed: int | None,
    total_blocks: int,
    device: torch.device,
    prefetch: bool,
    passes: int = 1,
) -> ShuffledStream:
    """Open the training split of a cache in the order of `RangeOrder`.

    Args:
        cache: The token cache; the prefix is the whole of it where it holds less than the budget.
        context_length: T, targets of a block.
        buffer_size_mib: Size of a range in MiB.
        seed: Seed of the order; None keeps the order of the files.
        total_blocks: Blocks that training will use.
        device: Where batches are wanted.
        prefetch: Read the next range in a background thread; does not change the stream.
        passes: Passes over the prefix, at most.
    """
    prefix = min(total_blocks, cache.train.num_blocks(context_length))

    def order_of(k: int) -> RangeOrder:
        return RangeOrder(
            prefix, buffer_size_mib=buffer_size_mib, context_length=context_length, seed=seed, pass_index=k
        )

    order = in_passes(order_of, passes)
    identity: Identity = {
        "version": VERSION,
        "cache_identity": cache.identity,
        "context_length": context_length,
        "buffer_size_mib": buffer_size_mib,
        "total_blocks": total_blocks,
        "seed": seed,
    }
    return ShuffledStream(
        cache,
        order,
        context_length=context_length,
        device=device,
        prefetch=prefetch,
        num_positions=total_blocks,
        identity=identity,
    )
