"""Backends: interchangeable kernels of Llama's fast path, for CPU, GPU and Hessian-vector products.

A backend affects speed and memory. All backends use the same weights and agree up to rounding.

Notation: C hidden size, F intermediate size. Weights and activations may have a leading worker axis.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.double_backward.swiglu import double_backward_swiglu
from llama_c4.model.ops.fused import (
    fused_rms_norm,
    fused_swiglu,
    fused_swiglu_of_halves,
    fused_unscaled_rms_norm,
    rms_norm,
    swiglu_of_halves,
)
from llama_c4.model.ops.linear import get_matmul_dtype, linear


class Backend(NamedTuple):
    """Implementations of the block operations that differ between backends."""

    normalize: Callable[[Tensor, Tensor, float], Tensor]
    """RMSNorm inside a block: (x [..., C], scale [C], eps) → x / sqrt(mean(x²) + eps) · scale.

    The scale is omitted if `fold` multiplies it into the weights of the next projection.
    """
    normalize_final: Callable[[Tensor, Tensor, float], Tensor]
    """The final RMSNorm, which always applies the scale."""
    fold: Callable[[Tensor, Tensor], Tensor]
    """Folds the norm scale into a projection: (weight [out_features, C], scale [C]) → weight.

    For normalized activations u, (u · scale) Wᵀ equals u (W · scale)ᵀ. Folding avoids the element-wise kernels that
    scale the activations and compute the scale's gradient. Backends that do not fold return the weight unchanged.
    """
    gate: Callable[[Tensor, Tensor, Tensor], Tensor]
    """First half of SwiGLU: (x [..., C], W_gate [F, C], W_up [F, C]) → silu(x W_gateᵀ) · x W_upᵀ, [..., F]."""


def _fast_rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    return (rms_norm if torch.compiler.is_compiling() else fused_rms_norm)(x, scale, eps)


def _unscaled_rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    return fused_unscaled_rms_norm(x, eps, get_matmul_dtype(x.device, scale.dtype))


def _fold(weight: Tensor, scale: Tensor) -> Tensor:
    return weight * scale.unsqueeze(-2)


def _no_fold(weight: Tensor, scale: Tensor) -> Tensor:
    return weight


def _project_jointly(x: Tensor, w_gate: Tensor, w_up: Tensor) -> Tensor:
    """Compute both projections with one matmul, [..., 2F], which reads and casts x only once."""
    return linear(x, torch.cat((w_gate, w_up), dim=-2))


def _reference_gate(x: Tensor, w_gate: Tensor, w_up: Tensor) -> Tensor:
    return swiglu_of_halves(_project_jointly(x, w_gate, w_up))


def _joint_gate(x: Tensor, w_gate: Tensor, w_up: Tensor) -> Tensor:
    activate = swiglu_of_halves if torch.compiler.is_compiling() else fused_swiglu_of_halves
    return activate(_project_jointly(x, w_gate, w_up))


def _cpu_gate(x: Tensor, w_gate: Tensor, w_up: Tensor) -> Tensor:
    """Use two matmuls, because a CPU's element-wise kernels are slower on the strided halves of one result."""
    if torch.is_autocast_enabled("cpu"):  # each matmul would save its own bfloat16 copy of x
        return _joint_gate(x, w_gate, w_up)
    gate, up = linear(x, w_gate), linear(x, w_up)
    return F.silu(gate) * up if torch.compiler.is_compiling() else fused_swiglu(gate, up)


def _double_backward_gate(x: Tensor, w_gate: Tensor, w_up: Tensor) -> Tensor:
    return double_backward_swiglu(*_project_jointly(x, w_gate, w_up).chunk(2, dim=-1))


REFERENCE_BACKEND = Backend(rms_norm, rms_norm, _no_fold, _reference_gate)
"""Basic tensor operations, differentiated by autograd."""
CPU_BACKEND = Backend(_fast_rms_norm, _fast_rms_norm, _no_fold, _cpu_gate)
"""Hand-written backward passes. CPU micro-batches are too small to benefit from folding."""
GPU_BACKEND = Backend(_unscaled_rms_norm, _fast_rms_norm, _fold, _joint_gate)
"""Folds the norm scales into the weights, which are much smaller than the activations of a GPU's micro-batch."""
DOUBLE_BACKWARD_BACKEND = REFERENCE_BACKEND._replace(gate=_double_backward_gate)
"""Closed-form second derivatives, for Hessian-vector products."""
