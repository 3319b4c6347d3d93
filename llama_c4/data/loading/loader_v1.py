"""Loader v1, the shuffling scheme of the sweeps published at github.com/WangZesen/tiny-llm.

The loader takes as many sequences (`blocks` in the code) from the start of the cache as the run needs, and cuts this
prefix into ranges. It shuffles the ranges, and then the sequences within each range. The order depends on the token
budget, so a run that uses this loader cannot be extended. Loader v2 is the default.
"""

from __future__ import annotations

import torch

from llama_c4.data.cache import TokenCache
from llama_c4.data.loading.block_stream import Identity, ShuffledStream
from llama_c4.data.loading.shuffle_order import RangeOrder, build_multi_pass_order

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
        cache: The token cache. If it is smaller than the budget, the prefix is the entire training split.
        context_length: T, tokens per sequence.
        buffer_size_mib: Size of a range in MiB.
        seed: Shuffle seed; None keeps file order.
        total_blocks: Number of sequences that training will read.
        device: Device of the batches.
        prefetch: Read the next range in a background thread. Does not change the order.
        passes: Maximum number of passes over the prefix.
    """
    prefix_sequences = min(total_blocks, cache.train.num_blocks(context_length))

    def build_order(pass_index: int) -> RangeOrder:
        return RangeOrder(
            prefix_sequences,
            buffer_size_mib=buffer_size_mib,
            context_length=context_length,
            seed=seed,
            pass_index=pass_index,
        )

    order = build_multi_pass_order(build_order, passes)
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
