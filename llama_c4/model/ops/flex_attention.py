"""FlexAttention: a compiled kernel that reads only those blocks of keys that a block of queries sees.

torch has its first derivative on CUDA alone. The mask is never written out: a row of T tokens has T first keys and
(T/128)² blocks.

Letters: B sequences, T tokens, H heads, K head size.
"""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention.flex_attention import BlockMask, flex_attention

BLOCK = 128
"""Tokens of a block."""
MIN_HEAD_SIZE = 16
"""Smallest head size that the Triton kernel accepts."""


def block_mask(earliest: Tensor) -> BlockMask:
    """The mask in which position i sees the keys from `earliest[i]` to i.

    As `earliest` never falls, the first query of a block sees the farthest back, and the last one the least far.

    Args:
        earliest: [..., T], or [T] for all sequences; at most the own position.
    """
    length = earliest.shape[-1]
    earliest = earliest.to(torch.int32)
    if earliest.dim() > 1:
        earliest = earliest.flatten(0, -2)

    def sees(sequence: Tensor, head: Tensor, query: Tensor, key: Tensor) -> Tensor:
        return (key <= query) & (key >= (earliest[query] if earliest.dim() == 1 else earliest[sequence, query]))

    rows = F.pad(earliest.view(-1, length), (0, -length % BLOCK), value=length).unflatten(-1, (-1, BLOCK))
    keys = torch.arange(rows.shape[1], device=earliest.device)
    queries = keys.unsqueeze(-1)
    is_seen = (keys <= queries) & ((keys + 1) * BLOCK > rows[..., :1])  # [B, blocks, blocks]
    is_whole = (keys < queries) & (keys * BLOCK >= rows[..., -1:])
    return BlockMask.from_kv_blocks(
        *_listed(is_seen & ~is_whole),
        *_listed(is_whole),
        BLOCK_SIZE=BLOCK,
        mask_mod=sees,
        seq_lengths=(length, length),
    )


def _listed(blocks: Tensor) -> tuple[Tensor, Tensor]:
    """How many blocks of keys each block of queries has, [B, 1, blocks], and their numbers, which come first."""
    blocks = blocks.unsqueeze(1).to(torch.int32)
    return blocks.sum(-1, dtype=torch.int32), blocks.argsort(dim=-1, descending=True, stable=True).to(torch.int32)


def attend_in_blocks(q: Tensor, k: Tensor, v: Tensor, visible: BlockMask) -> Tensor:
    """(queries, keys, values) → outputs, all [..., H, T, K]; workers are folded into the sequences."""
    key_size, value_size = q.shape[-1], v.shape[-1]
    # Zero channels change neither the scores nor the other output channels.
    q, k, v = (F.pad(x, (0, MIN_HEAD_SIZE - x.shape[-1])) if x.shape[-1] < MIN_HEAD_SIZE else x for x in (q, k, v))
    folded = flex_attention(
        q.flatten(0, -4), k.flatten(0, -4), v.flatten(0, -4), block_mask=visible, scale=1 / math.sqrt(key_size)
    )
    return folded[..., :value_size].unflatten(0, q.shape[:-3])
