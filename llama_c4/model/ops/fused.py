"""Fused RMSNorm, SwiGLU and RoPE, and the backends that select among them for CPU, GPU and Hessian-vector products.

Element-wise operations are bound by memory bandwidth. The hand-written backward passes read and write less memory than
autograd and save fewer activations: a norm saves its input or its output, and SwiGLU saves only its input. Under
`create_graph=True`, backward uses differentiable operations instead. A backend affects only speed, memory and rounding.

Notation: N workers, T sequence length, C hidden size, F intermediate size, H heads, K head size.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.double_backward.swiglu import double_backward_swiglu
from llama_c4.model.ops.higher_order import recompute_gradients
from llama_c4.model.ops.linear import get_matmul_dtype, linear


def rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    """Compute x / sqrt(mean(x²) + eps) · scale with basic operations. A scale [N, C] applies to x [N, ..., C]."""
    mean_square = x.square().mean(dim=-1, keepdim=True)  # [..., 1]
    return x * torch.rsqrt(mean_square + eps) * _broadcast_scale(scale, x)


def swiglu_of_halves(gate_up: Tensor) -> Tensor:
    """Compute silu(gate) · up from their concatenation with basic operations, [..., 2F] → [..., F]."""
    gate, up = gate_up.chunk(2, dim=-1)
    return F.silu(gate) * up


def fused_rms_norm(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    """Compute x / sqrt(mean(x²) + eps) · scale over the last dimension.

    With r = 1 / sqrt(mean(x²) + eps), u = r x and output gradient g, the backward pass is
    dx = r (g · scale - u mean(g · scale · u)) and dscale = sum over rows of g · u.

    Args:
        x: [..., C]. Statistics are computed in its dtype.
        scale: [C]; or [N, C] for x [N, ..., C], in which case dscale is summed per worker.
    """
    return _RMSNorm.apply(x, scale, eps)


def _broadcast_scale(scale: Tensor, x: Tensor) -> Tensor:
    """Reshape a per-worker scale [N, C] to broadcast against x [N, ..., C]. A scale [C] is returned unchanged."""
    if scale.dim() == 1:
        return scale
    num_workers, size = scale.shape
    singleton_dims = (1,) * (x.dim() - 2)
    return scale.view(num_workers, *singleton_dims, size)


def fused_unscaled_rms_norm(x: Tensor, eps: float, dtype: torch.dtype) -> Tensor:
    """Compute RMSNorm without a scale: u = r x with r = 1 / sqrt(mean(x²) + eps) over the last dimension.

    With output gradient g, the backward pass is dx = r (g - u mean(g u)).

    Args:
        x: [..., C]. Statistics are computed in its dtype.
        dtype: Output dtype.
    """
    return _UnscaledRMSNorm.apply(x, eps, dtype)[0]


def fused_swiglu(gate: Tensor, up: Tensor) -> Tensor:
    """Compute silu(gate) · up. Backward recomputes silu(gate)."""
    return _SwiGLU.apply(gate, up)


def fused_swiglu_of_halves(gate_up: Tensor) -> Tensor:
    """Compute silu(gate) · up from their concatenation, [..., 2F] → [..., F]. Backward recomputes silu(gate)."""
    return _SwiGLUOfHalves.apply(gate_up)


class _RMSNorm(torch.autograd.Function):
    """See `fused_rms_norm` for the formulas, and for r and u."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, scale: Tensor, eps: float) -> Tensor:
        norm = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
        r = norm.square_().div_(x.shape[-1]).add_(eps).rsqrt_()  # 1 / sqrt(mean(x²) + eps), [..., 1]
        ctx.save_for_backward(x, r, scale)
        ctx.eps = eps
        return torch.mul(x, r).mul_(_broadcast_scale(scale, x))

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        x, r, scale = ctx.saved_tensors
        if torch.is_grad_enabled():  # create_graph=True
            grad_x, grad_scale = recompute_gradients(partial(rms_norm, eps=ctx.eps), (x, scale), grad)
            return grad_x, grad_scale, None

        # dscale = sum over rows of g · u
        u = x * r
        buffer = grad * u
        row_dim = scale.dim() - 1  # first dimension after the worker axis, if any
        grad_scale = buffer.flatten(row_dim, -2).sum(dim=row_dim)

        # mean(g · u · scale), [..., 1]. A matmul needs no temporary of the size of x.
        broadcast = _broadcast_scale(scale, x)
        mean = torch.matmul(buffer, broadcast.mT) if row_dim else torch.matmul(buffer, scale).unsqueeze(-1)
        mean.div_(x.shape[-1])

        # dx = r (g · scale - u · mean), in the same buffer
        torch.mul(grad, broadcast, out=buffer)
        grad_x = buffer.addcmul_(u, mean, value=-1).mul_(r)
        return grad_x, grad_scale, None


class _UnscaledRMSNorm(torch.autograd.Function):
    """Returns (u, r). Backward reads r, so second derivatives need it as an output, with dr/dx = -r² u / C."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, eps: float, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
        norm = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
        r = norm.square().div(x.shape[-1]).add(eps).rsqrt()  # 1 / sqrt(mean(x²) + eps), [..., 1]
        u = torch.mul(x, r).to(dtype)
        ctx.save_for_backward(u, r)
        return u, r

    @staticmethod
    def backward(ctx: Any, grad: Tensor, grad_r: Tensor) -> tuple[Tensor, None, None]:
        u, r = ctx.saved_tensors
        u = u.to(r.dtype)
        grad = grad.to(r.dtype)
        mean = (grad * u).mean(dim=-1, keepdim=True)  # [..., 1]
        mean = torch.addcmul(mean, grad_r, r, value=1 / u.shape[-1])  # adds the path through r: grad_r · r / C
        grad_x = torch.addcmul(grad, u, mean, value=-1).mul_(r)  # r (g - u · mean)
        return grad_x, None, None


class _SwiGLU(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        ctx.save_for_backward(gate, up)
        return F.silu(gate).mul_(up)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, ...]:
        gate, up = ctx.saved_tensors
        if torch.is_grad_enabled():  # create_graph=True
            return recompute_gradients(lambda gate, up: F.silu(gate) * up, (gate, up), grad)
        grad_gate = grad * up
        torch.ops.aten.silu_backward.grad_input(grad_gate, gate, grad_input=grad_gate)  # times silu'(gate), in place
        grad_up = F.silu(gate).mul_(grad)
        return grad_gate, grad_up


class _SwiGLUOfHalves(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gate_up: Tensor) -> Tensor:
        ctx.save_for_backward(gate_up)
        gate, up = gate_up.chunk(2, dim=-1)
        return F.silu(gate).mul_(up)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        (gate_up,) = ctx.saved_tensors
        if torch.is_grad_enabled():  # create_graph=True
            return recompute_gradients(swiglu_of_halves, (gate_up,), grad)[0]

        # Write both gradients into the halves of one tensor, which saves a concatenation.
        gate, up = gate_up.chunk(2, dim=-1)
        grad_gate_up = torch.empty_like(gate_up)
        grad_gate, grad_up = grad_gate_up.chunk(2, dim=-1)
        torch.ops.aten.silu.out(gate, out=grad_up)
        grad_up.mul_(grad)
        torch.mul(grad, up, out=grad_gate)
        torch.ops.aten.silu_backward.grad_input(grad_gate, gate, grad_input=grad_gate)  # times silu'(gate), in place
        return grad_gate_up


def interleave_halves(weight: Tensor, head_size: int) -> Tensor:
    """Reorder the rows of a projection [H·K, C] so that the two features of each RoPE pair are adjacent.

    Llama's half-split layout (`llama.apply_rope`) pairs feature i < K/2 of a head with feature i + K/2. In the order
    0, K/2, 1, K/2 + 1, … a pair can be viewed as a complex number and multiplied by cos + i sin. Queries and keys are
    permuted identically, so the attention scores do not change.
    """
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
        x1, x2 = pairs.unbind(-1)
        cos, sin = angles.unbind(-1)
        return torch.stack((x1 * cos - x2 * sin, x2 * cos + x1 * sin), dim=-1).flatten(-2)
    rotated = torch.view_as_complex(pairs) * torch.view_as_complex(angles)
    return torch.view_as_real(rotated).flatten(-2)


class Backend(NamedTuple):
    """Implementations of the block operations that differ between backends. Inputs may have a worker axis."""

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
    if torch.compiler.is_compiling():  # the compiler fuses basic operations itself
        return rms_norm(x, scale, eps)
    return fused_rms_norm(x, scale, eps)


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
    gate = linear(x, w_gate)
    up = linear(x, w_up)
    if torch.compiler.is_compiling():
        return F.silu(gate) * up
    return fused_swiglu(gate, up)


def _double_backward_gate(x: Tensor, w_gate: Tensor, w_up: Tensor) -> Tensor:
    gate, up = _project_jointly(x, w_gate, w_up).chunk(2, dim=-1)
    return double_backward_swiglu(gate, up)


REFERENCE_BACKEND = Backend(normalize=rms_norm, normalize_final=rms_norm, fold=_no_fold, gate=_reference_gate)
"""Basic tensor operations, differentiated by autograd."""
CPU_BACKEND = Backend(normalize=_fast_rms_norm, normalize_final=_fast_rms_norm, fold=_no_fold, gate=_cpu_gate)
"""Hand-written backward passes. CPU micro-batches are too small to benefit from folding."""
GPU_BACKEND = Backend(normalize=_unscaled_rms_norm, normalize_final=_fast_rms_norm, fold=_fold, gate=_joint_gate)
"""Folds the norm scales into the weights, which are much smaller than the activations of a GPU's micro-batch."""
DOUBLE_BACKWARD_BACKEND = REFERENCE_BACKEND._replace(gate=_double_backward_gate)
"""Closed-form second derivatives, for Hessian-vector products."""
