"""FlexAttention: a compiled block-sparse kernel that skips fully masked blocks of keys.

torch implements its backward pass only on CUDA. The dense mask is never materialized: a sequence of T tokens needs only
the index of each query's first visible key, and one flag for each of the (T/128)² blocks.

Notation: B batch size, T sequence length, H heads, K head size.
"""

import math

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention.flex_attention import BlockMask, flex_attention

BLOCK_SIZE = 128
"""Number of queries and of keys in one block (tile) of the attention matrix."""
MIN_HEAD_SIZE = 16
"""Smallest head size that the Triton kernel accepts."""


def build_block_mask(earliest: Tensor) -> BlockMask:
    """Build the block mask in which position i attends to the keys from `earliest[i]` to i.

    `earliest` is non-decreasing, so the first and last query of a block bound the keys that the block attends to.

    Args:
        earliest: Index of each query's first visible key, [..., T], or [T] if shared by all sequences. `earliest[i]`
            must not exceed i.
    """
    length = earliest.shape[-1]
    earliest = earliest.to(torch.int32)
    if earliest.dim() > 1:
        earliest = earliest.flatten(0, -2)

    def mask_mod(sequence: Tensor, head: Tensor, query: Tensor, key: Tensor) -> Tensor:
        first_key = earliest[query] if earliest.dim() == 1 else earliest[sequence, query]
        return (key <= query) & (key >= first_key)

    padding = -length % BLOCK_SIZE
    bounds = F.pad(earliest.view(-1, length), (0, padding), value=length)
    bounds = bounds.unflatten(-1, (-1, BLOCK_SIZE))  # [B, blocks, BLOCK_SIZE]

    # A tile is active if any of its queries sees any of its keys, and full if all see all.
    key_blocks = torch.arange(bounds.shape[1], device=earliest.device)
    query_blocks = key_blocks.unsqueeze(-1)
    is_active = (key_blocks <= query_blocks) & ((key_blocks + 1) * BLOCK_SIZE > bounds[..., :1])  # [B, blocks, blocks]
    is_full = (key_blocks < query_blocks) & (key_blocks * BLOCK_SIZE >= bounds[..., -1:])
    return BlockMask.from_kv_blocks(
        *_to_counts_and_indices(is_active & ~is_full),
        *_to_counts_and_indices(is_full),
        BLOCK_SIZE=BLOCK_SIZE,
        mask_mod=mask_mod,
        seq_lengths=(length, length),
    )


def _to_counts_and_indices(blocks: Tensor) -> tuple[Tensor, Tensor]:
    """Convert a boolean block matrix to the format of `BlockMask.from_kv_blocks`.

    Returns:
        The number of selected key blocks per query block, [B, 1, blocks], and the key block indices with the selected
        blocks first, [B, 1, blocks, blocks].
    """
    blocks = blocks.unsqueeze(1).to(torch.int32)
    counts = blocks.sum(-1, dtype=torch.int32)
    indices = blocks.argsort(dim=-1, descending=True, stable=True).to(torch.int32)
    return counts, indices


def run_flex_attention(q: Tensor, k: Tensor, v: Tensor, mask: BlockMask) -> Tensor:
    """Run FlexAttention on [..., H, T, K] tensors, flattening all leading dimensions into the batch dimension.

    Keys and values may have fewer heads than the queries (grouped-query attention).
    """
    key_size, value_size = q.shape[-1], v.shape[-1]
    # Pad small heads with zeros, which changes neither the scores nor the original output channels.
    if key_size < MIN_HEAD_SIZE:
        q = F.pad(q, (0, MIN_HEAD_SIZE - key_size))
        k = F.pad(k, (0, MIN_HEAD_SIZE - key_size))
    if value_size < MIN_HEAD_SIZE:
        v = F.pad(v, (0, MIN_HEAD_SIZE - value_size))

    output = flex_attention(
        q.flatten(0, -4),
        k.flatten(0, -4),
        v.flatten(0, -4),
        block_mask=mask,
        scale=1 / math.sqrt(key_size),
        enable_gqa=k.shape[-3] != q.shape[-3],
    )
    return output[..., :value_size].unflatten(0, q.shape[:-3])
