"""RMSNorm and the SwiGLU gate with hand-written first derivatives, for training.

An element-wise operation costs its passes over memory. The derivatives written here take fewer of them than autograd's,
and keep less: a norm its input or its result, the gate its input alone.

Letters: C hidden size, F intermediate size.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.ops.linear import refuse_second_derivative


def rms_norm_lean(x: Tensor, scale: Tensor, eps: float) -> Tensor:
    """x / sqrt(mean(x²) + eps) · scale over the last dimension.

    With r = 1 / sqrt(mean(x²) + eps) and u = r x, the gradient g of the output gives
    dx = r (g · scale - u mean(g · scale · u)) and dscale = sum over rows of g · u.

    Args:
        x: [..., C], of the dtype of the statistics.
        scale: [C]; or [N, C] for x [N, ..., C], where the sum over rows is taken for every worker.
        eps: Added to the mean square.
    """
    return _RMSNorm.apply(x, scale, eps)


def broadcast_scale(scale: Tensor, x: Tensor) -> Tensor:
    """A scale [C] as it is, [N, C] as [N, 1, ..., C], to be multiplied with x [N, ..., C]."""
    return scale if scale.dim() == 1 else scale.view(scale.shape[0], *(1,) * (x.dim() - 2), scale.shape[1])


def unit_lean(x: Tensor, eps: float, dtype: torch.dtype) -> Tensor:
    """u = r x with r = 1 / sqrt(mean(x²) + eps) over the last dimension; its gradient g gives dx = r (g - u mean(g u)).

    Args:
        x: [..., C], of the dtype of the statistics.
        eps: Added to the mean square.
        dtype: Of the result.
    """
    return _Unit.apply(x, eps, dtype)


def gate_lean(joint: Tensor) -> Tensor:
    """silu(gate) · up of both side by side, [..., 2F] → [..., F]; silu(gate) is computed again in backward."""
    return _Gate.apply(joint)


class _RMSNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, scale: Tensor, eps: float) -> Tensor:
        norm = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
        r = norm.square_().div_(x.shape[-1]).add_(eps).rsqrt_()
        ctx.save_for_backward(x, r, scale)
        return torch.mul(x, r).mul_(broadcast_scale(scale, x))

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor, None]:
        refuse_second_derivative("the RMSNorm of the fast path")
        x, r, scale = ctx.saved_tensors
        u = x * r
        buffer = grad * u
        rows = scale.dim() - 1  # the axes behind the workers, if any
        grad_scale = buffer.flatten(rows, -2).sum(dim=rows)
        mean = torch.matmul(buffer, broadcast_scale(scale, x).mT) if rows else torch.matmul(buffer, scale).unsqueeze(-1)
        mean.div_(x.shape[-1])
        torch.mul(grad, broadcast_scale(scale, x), out=buffer)
        return buffer.addcmul_(u, mean, value=-1).mul_(r), grad_scale, None


class _Unit(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, eps: float, dtype: torch.dtype) -> Tensor:
        norm = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
        r = norm.square().div(x.shape[-1]).add(eps).rsqrt()
        unit = torch.mul(x, r).to(dtype)
        ctx.save_for_backward(unit, r)
        return unit

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None]:
        refuse_second_derivative("the RMSNorm of the fast path")
        unit, r = ctx.saved_tensors
        unit, grad = unit.to(r.dtype), grad.to(r.dtype)
        mean = (grad * unit).mean(dim=-1, keepdim=True)
        return torch.addcmul(grad, unit, mean, value=-1).mul_(r), None, None


class _Gate(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, joint: Tensor) -> Tensor:
        ctx.save_for_backward(joint)
        gate, up = joint.chunk(2, dim=-1)
        return F.silu(gate).mul_(up)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        refuse_second_derivative("the SwiGLU gate of the fast path")
        (joint,) = ctx.saved_tensors
        gate, up = joint.chunk(2, dim=-1)
        grad_joint = torch.empty_like(joint)
        grad_gate, grad_up = grad_joint.chunk(2, dim=-1)
        torch.mul(F.silu(gate), grad, out=grad_up)
        torch.ops.aten.silu_backward.grad_input(grad * up, gate, grad_input=grad_gate)
        return grad_joint
