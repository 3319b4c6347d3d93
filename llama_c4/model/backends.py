"""The forms in which a model computes: what differs between training on a CPU, on an accelerator, and derivatives.

A form changes speed and memory, never values beyond rounding, and never the weights.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.ops.attention import CausalAttention, build_attention
from llama_c4.model.ops.fused import broadcast_scale, gate_lean, rms_norm_lean, unit_lean
from llama_c4.model.ops.linear import product_dtype


class Forms(NamedTuple):
    """The operations of a layer that have more than one form."""

    attend: CausalAttention
    """(queries, keys, values, mask) → outputs."""
    normalize: Callable[[Tensor, Tensor, float], Tensor]
    """(x [..., C], scale [C] or [N, C], eps) → what products read: x / sqrt(mean(x²) + eps) · scale, without the scale
    where `fold` gives it to their weights."""
    normalize_last: Callable[[Tensor, Tensor, float], Tensor]
    """The same behind the last layer, always with the scale."""
    fold: Callable[[Tensor, Tensor], Tensor]
    """(weights [..., m, C], scale [..., 1, C]) → weights. (u · scale) Wᵀ is u (W · scale)ᵀ, which saves the passes over
    u for the scale, and those over u and its gradient for that of the scale."""
    gate: Callable[[Tensor], Tensor]
    """(gate, up) side by side, [..., 2F] → silu(gate) · up, [..., F]."""


def build_forms(
    attention: str, *, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool = False
) -> Forms:
    """Choose the forms for an attention path and a device.

    The reference path is written in operations that can be differentiated any number of times. A GPU has many vectors
    for each weight, so scales go to the weights; a CPU takes too few vectors at once for that.
    """
    attend = build_attention(attention, device=device, dtype=dtype, head_size=head_size, masked=masked)
    if attention == "reference":
        return Forms(attend, rms_norm, rms_norm, _as_they_are, gate)
    if device.type == "cpu":
        return Forms(attend, _rms_norm, _rms_norm, _as_they_are, _gate)
    return Forms(attend, _unit, _rms_norm, torch.mul, _gate)


def rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    """x / sqrt(mean(x²) + eps) · scale over the last dimension; a scale [N, C] belongs to the rows of x [N, ..., C]."""
    return x * torch.rsqrt(x.square().mean(dim=-1, keepdim=True) + eps) * broadcast_scale(scale, x)


def _rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    return (rms_norm if torch.compiler.is_compiling() else rms_norm_lean)(x, scale, eps)


def _unit(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    return unit_lean(x, eps, product_dtype(x.device, scale.dtype))


def _as_they_are(weights: Tensor, scale: Tensor) -> Tensor:
    return weights


def gate(joint: Tensor) -> Tensor:
    """silu(gate) · up."""
    gate, up = joint.chunk(2, dim=-1)
    return F.silu(gate) * up


def _gate(joint: Tensor) -> Tensor:
    return gate(joint) if torch.compiler.is_compiling() else gate_lean(joint)
