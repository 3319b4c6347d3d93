"""Rotary position embedding (RoPE) computed as one complex multiplication.

In Llama's half-split layout (`llama.apply_rope`), feature i < K/2 of a head is paired with feature i + K/2.
Reordering the rows of the query and key projections to 0, K/2, 1, K/2 + 1, … makes each pair adjacent, so it can be
viewed as a complex number and multiplied by cos + i sin. Queries and keys are permuted identically, so the attention
scores equal those of the half-split layout.

Notation: T sequence length, C hidden size, H heads, K head size.
"""

from __future__ import annotations

import torch
from torch import Tensor


def interleave_halves(weight: Tensor, head_size: int) -> Tensor:
    """Reorder the rows of a projection [H·K, C] so that the two features of each RoPE pair are adjacent."""
    halves = weight.unflatten(-2, (-1, 2, head_size // 2))  # [H, 2, K/2, C]
    return halves.transpose(-3, -2).flatten(-4, -2)


def apply_interleaved_rope(heads: Tensor, table: Tensor) -> Tensor:
    """Rotate each feature pair by the angle of its position.

    Args:
        heads: Interleaved queries or keys, [..., T, H, K], float32 or float64.
        table: (cos, sin) in the same dtype, [T, K/2, 2] if shared by all heads, else [T, H, K/2, 2].
    """
    pairs = heads.unflatten(-1, (-1, 2))  # [..., T, H, K/2, 2]
    angles = table if table.dim() == 4 else table.unsqueeze(-3)  # [T, 1, K/2, 2]
    if torch.compiler.is_compiling():  # Inductor fuses real arithmetic, but cannot generate code for complex numbers
        (a, b), (cos, sin) = pairs.unbind(-1), angles.unbind(-1)
        return torch.stack((a * cos - b * sin, b * cos + a * sin), dim=-1).flatten(-2)
    rotated = torch.view_as_complex(pairs) * torch.view_as_complex(angles)
    return torch.view_as_real(rotated).flatten(-2)
