"""Probe sets made of the data that a run trains on.

Letters: T targets of a block.
"""

from __future__ import annotations

import torch

from llama_c4.data.cache import TokenSplit
from llama_c4.data.loading.indexed_blocks import even_blocks, read_blocks
from llama_c4.dynamics.objective import ProbeSet


def spread_set(
    split: TokenSplit,
    *,
    num_blocks: int,
    wanted: int,
    batch_size: int,
    context_length: int,
    device: torch.device,
) -> ProbeSet:
    """Blocks spread evenly over the first ones of a split; the same for the same data, whatever the run.

    Args:
        num_blocks: Over how many of its blocks.
        wanted: Blocks of the set; all of them where there are fewer.
        batch_size: Blocks of a batch; the last one may be smaller.
        context_length: T.
    """
    places = even_blocks(num_blocks, wanted=wanted)
    count = len(places)
    batches = (
        read_blocks(split, places[first : first + batch_size], context_length=context_length, device=device)
        for first in range(0, count, batch_size)
    )
    return ProbeSet(f"{split.name}-{count}-of-{num_blocks}x{context_length}", tuple(batches))
