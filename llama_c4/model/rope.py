"""Rotary position embedding (RoPE) in Llama's half-split layout, computed as one complex multiplication.

Feature i < K/2 of a head is paired with feature i + K/2, and at position m the pair is rotated by m · theta^(-2i/K).
Reordering the rows of the query and key projections to 0, K/2, 1, K/2 + 1, … makes each pair adjacent, so it can be
viewed as a complex number and multiplied by cos + i sin. Queries and keys are permuted identically, so the attention
scores equal those of the half-split layout.

Notation: T sequence length, C hidden size, H heads, K head size.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn


class RotaryTable(nn.Module):
    """Precomputed RoPE cosines and sines, shared by all layers.

    The table is float32, or float64 in a float64 model. If the model is moved or cast, the table is recomputed, so that
    it never loses precision. It is not part of the state dict.
    """

    table: Tensor

    def __init__(self, *, length: int, head_size: int, theta: float, device: torch.device, dtype: torch.dtype) -> None:
        super().__init__()
        self.length, self.head_size, self.theta = length, head_size, theta
        self.register_buffer("table", self._compute(device, dtype), persistent=False)

    def forward(self, length: int) -> Tensor:
        """Return (cos, sin) for the first `length` positions, [length, K/2, 2].

        Raises:
            ValueError: `length` exceeds the context length.
        """
        if length > self.length:
            raise ValueError(f"{length} tokens exceed the model's context length of {self.length}")
        return self.table[:length]

    def _compute(self, device: torch.device, dtype: torch.dtype) -> Tensor:
        table_dtype = torch.float64 if dtype == torch.float64 else torch.float32
        return compute_rope_table(self.length, self.head_size, self.theta, dtype=table_dtype).to(device)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> RotaryTable:
        # Module.to, .half, .cuda, .to_empty etc. all call _apply. Use an empty tensor to find the new device and dtype.
        moved = fn(torch.empty(0, dtype=self.table.dtype, device=self.table.device))
        self.table = self._compute(moved.device, moved.dtype)
        return self


def compute_rope_table(length: int, head_size: int, theta: float, *, dtype: torch.dtype) -> Tensor:
    """Compute (cos, sin) of m · theta^(-2i/K) for m < length and i < K/2 in `dtype`, [length, K/2, 2]."""
    exponents = torch.arange(0, head_size, 2, dtype=dtype) / head_size
    angles = torch.outer(torch.arange(length, dtype=dtype), 1.0 / theta**exponents)
    return torch.stack((angles.cos(), angles.sin()), dim=-1)


def interleave_halves(weight: Tensor, head_size: int) -> Tensor:
    """Reorder the rows of a projection [H·K, C] so that the two features of each RoPE pair are adjacent."""
    halves = weight.unflatten(-2, (-1, 2, head_size // 2))  # [H, 2, K/2, C]
    return halves.transpose(-3, -2).flatten(-4, -2)


def apply_rope(heads: Tensor, table: Tensor) -> Tensor:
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
