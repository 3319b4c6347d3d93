"""Build probe sets (fixed batches for loss and curvature measurements) from a run's training data."""

from __future__ import annotations

import torch

from llama_c4.data.cache import TokenSplit
from llama_c4.data.loading.indexed_blocks import read_blocks, select_evenly_spaced_blocks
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
    """Build a probe set from evenly spaced blocks (sequences) of a split.

    The selection is deterministic and does not depend on a run's seed or data order.

    Args:
        num_blocks: Select from the first `num_blocks` blocks of the split.
        wanted: Number of blocks to select, capped at `num_blocks`.
        batch_size: Blocks per batch. The last batch may be smaller.
        context_length: Targets (predicted tokens) per block.
    """
    indices = select_evenly_spaced_blocks(num_blocks, max_blocks=wanted)
    count = len(indices)
    batches = (
        read_blocks(split, indices[first : first + batch_size], context_length=context_length, device=device)
        for first in range(0, count, batch_size)
    )
    return ProbeSet(f"{split.name}-{count}-of-{num_blocks}x{context_length}", tuple(batches))
