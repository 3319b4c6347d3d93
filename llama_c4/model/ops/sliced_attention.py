"""Attention inside segments and a window, for rows too long for a mask of all positions with all.

Queries are taken in slices as long as the window, each with the keys of its own slice and the one before: no query sees
farther. So a row of T positions has masks of 2 T w entries instead of T². Any form of attention serves, and with one
that is twice differentiable so is this.

Letters: T positions, w positions that a query sees before itself, S slices of Q positions, H heads, K head size.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.ops.attention import CausalAttention

SHORTEST_SLICE = 128
"""Positions; smaller products do not fill a processor."""


def sliced_masks(earliest: Tensor, *, window: int) -> Tensor:
    """Which keys the queries see: those from the earliest one to their own position.

    Args:
        earliest: As `earliest_visible` gives it, [..., T].
        window: w.
    Returns:
        bool [..., S, 1, Q, 2Q], columns for the slice before and the own one; [..., 1, 1, T, T] for short rows.
    """
    length, size = earliest.shape[-1], max(window, SHORTEST_SLICE)
    if length <= 2 * size:
        size, before = length, 0
    else:
        before = size
    earliest = F.pad(earliest, (0, -length % size)).unflatten(-1, (-1, size))  # [..., S, Q]
    start = torch.arange(earliest.shape[-2], device=earliest.device).mul_(size).view(-1, 1, 1)
    query = start + torch.arange(size, device=earliest.device).view(-1, 1)  # [S, Q, 1]
    key = start + torch.arange(-before, size, device=earliest.device)  # [S, 1, Q or 2Q]
    return ((key <= query) & (key >= earliest.unsqueeze(-1))).unsqueeze(-3)


def sliced_attention(q: Tensor, k: Tensor, v: Tensor, visible: Tensor, *, attend: CausalAttention) -> Tensor:
    """Attention of whole rows.

    Args:
        q, k, v: [..., T, H, K]; values may have another head size.
        visible: As `sliced_masks` gives it.
        attend: Does it for a slice.
    Returns:
        [..., T, H, K of the values].
    """
    length, (size, keys) = q.shape[-3], visible.shape[-2:]
    q, k, v = (_cut(x, size) for x in (q, k, v))
    if keys > size:
        k, v = (torch.cat((_earlier(x), x), dim=-2) for x in (k, v))
    mixed = attend(q, k, v, visible)
    return mixed.transpose(-3, -2).flatten(-4, -3)[..., :length, :, :]


def _cut(x: Tensor, size: int) -> Tensor:
    """[..., T, H, K] → [..., S, H, Q, K]; zeros behind the last position, which no real query sees."""
    padded = F.pad(x, (0, 0, 0, 0, 0, -x.shape[-3] % size))
    return padded.unflatten(-3, (-1, size)).transpose(-3, -2)


def _earlier(slices: Tensor) -> Tensor:
    """The slice before each one; zeros before the first."""
    return F.pad(slices[..., :-1, :, :, :], (0, 0, 0, 0, 0, 0, 1, 0))
