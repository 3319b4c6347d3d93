"""Backends: interchangeable implementations of a layer's operations for CPU, GPU and higher-order derivatives.

A backend affects speed and memory. All backends use the same weights and agree up to rounding.

Notation: C hidden size, F intermediate size, N workers (model replicas in simulated decentralized training).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.ops.attention import CausalAttention, build_attention
from llama_c4.model.ops.fused import broadcast_scale, fused_rms_norm, fused_swiglu, fused_unscaled_rms_norm
from llama_c4.model.ops.linear import get_matmul_dtype


class Backend(NamedTuple):
    """Implementations of the layer operations that differ between backends."""

    attend: CausalAttention
    """Causal attention: (queries, keys, values, mask) → outputs."""
    normalize: Callable[[Tensor, Tensor, float], Tensor]
    """RMSNorm inside a layer: (x [..., C], scale [C] or [N, C], eps) → x / sqrt(mean(x²) + eps) · scale.

    The scale is omitted if `fold` multiplies it into the weights of the next projection.
    """
    normalize_final: Callable[[Tensor, Tensor, float], Tensor]
    """The final RMSNorm, which always applies the scale."""
    fold: Callable[[Tensor, Tensor], Tensor]
    """Folds the norm scale into a projection: (weights [..., out_features, C], scale [..., 1, C]) → weights.

    For normalized activations u, (u · scale) Wᵀ equals u (W · scale)ᵀ. Folding avoids the element-wise kernels that
    scale the activations and compute the scale's gradient. Backends that do not fold return the weights unchanged.
    """
    gate: Callable[[Tensor], Tensor]
    """SwiGLU activation: concatenated (gate, up), [..., 2F] → silu(gate) · up, [..., F]."""


def build_backend(
    attention: str, *, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool = False
) -> Backend:
    """Choose the backend for an attention implementation and a device.

    The reference backend can be differentiated any number of times. On GPU, a micro-batch's activations are much larger
    than the weights, so it is cheaper to fold the norm scales into the weights. CPU micro-batches are too small to
    benefit from folding.
    """
    attend = build_attention(attention, device=device, dtype=dtype, head_size=head_size, masked=masked)
    if attention == "reference":
        return Backend(attend, rms_norm, rms_norm, _no_fold, swiglu)
    if device.type == "cpu":
        return Backend(attend, _fast_rms_norm, _fast_rms_norm, _no_fold, _fast_swiglu)
    return Backend(attend, _unscaled_rms_norm, _fast_rms_norm, torch.mul, _fast_swiglu)


def rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    """Compute x / sqrt(mean(x²) + eps) · scale over the last dimension. A scale [N, C] applies to x [N, ..., C]."""
    return x * torch.rsqrt(x.square().mean(dim=-1, keepdim=True) + eps) * broadcast_scale(scale, x)


def _fast_rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    return (rms_norm if torch.compiler.is_compiling() else fused_rms_norm)(x, scale, eps)


def _unscaled_rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    return fused_unscaled_rms_norm(x, eps, get_matmul_dtype(x.device, scale.dtype))


def _no_fold(weights: Tensor, scale: Tensor) -> Tensor:
    return weights


def swiglu(gate_up: Tensor) -> Tensor:
    """Compute silu(gate) · up from the concatenated gate and up projections."""
    gate, up = gate_up.chunk(2, dim=-1)
    return F.silu(gate) * up


def _fast_swiglu(gate_up: Tensor) -> Tensor:
    return swiglu(gate_up) if torch.compiler.is_compiling() else fused_swiglu(gate_up)
