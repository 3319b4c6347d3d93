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
    """Build a probe set from evenly spaced sequences of a split.

    The selection is deterministic and does not depend on a run's seed or data order.

    Args:
        split: Tokens to read. The data loader calls a sequence a block.
        num_blocks: Select from the first `num_blocks` sequences of the split.
        wanted: Number of sequences to select, capped at `num_blocks`.
        batch_size: Sequences per batch. The last batch may be smaller.
        context_length: Tokens per sequence.
        device: Device of the batches.
    """
    indices = select_evenly_spaced_blocks(num_blocks, max_blocks=wanted)
    num_selected = len(indices)
    batches = (
        read_blocks(split, indices[first : first + batch_size], context_length=context_length, device=device)
        for first in range(0, num_selected, batch_size)
    )
    return ProbeSet(f"{split.name}-{num_selected}-of-{num_blocks}x{context_length}", tuple(batches))
