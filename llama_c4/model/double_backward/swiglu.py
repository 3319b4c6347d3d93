"""The SwiGLU activation silu(gate) · up with closed-form backward and double backward, in few memory passes.

With s = sigmoid(x) and f = silu(x) = x s:   f' = s + f (1 - s),   f'' = (1 - s) (2 f' - f).
"""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.ops.higher_order import reject_double_backward


def double_backward_swiglu(gate: Tensor, up: Tensor) -> Tensor:
    """Compute silu(gate) · up. Differentiable exactly twice."""
    return _SwiGLU.apply(gate, up)


class _SwiGLU(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        ctx.save_for_backward(gate, up)
        ctx.save_for_forward(gate, up)
        return F.silu(gate).mul_(up)

    @staticmethod
    def jvp(ctx: Any, gate_tangent: Tensor, up_tangent: Tensor) -> Tensor:
        gate, up = ctx.saved_tensors
        return torch.ops.aten.silu_backward(gate_tangent * up, gate) + F.silu(gate) * up_tangent

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        return _SwiGLUBackward.apply(grad, *ctx.saved_tensors)


class _SwiGLUBackward(torch.autograd.Function):
    """The backward pass as a differentiable function: (grad · up · f', grad · f)."""

    @staticmethod
    def forward(ctx: Any, grad: Tensor, gate: Tensor, up: Tensor) -> tuple[Tensor, Tensor]:
        ctx.save_for_backward(grad, gate, up)
        grad_gate = torch.ops.aten.silu_backward(grad * up, gate)
        grad_up = F.silu(gate).mul_(grad)
        return grad_gate, grad_up

    @staticmethod
    def backward(ctx: Any, gate_cotangent: Tensor, up_cotangent: Tensor) -> tuple[Tensor, ...]:
        reject_double_backward("the second derivative of the SwiGLU gate")
        grad, gate, up = ctx.saved_tensors
        s = torch.sigmoid(gate)
        f = gate * s
        one_minus_s = 1 - s
        slope = s.addcmul_(f, one_minus_s)  # f'
        half_curvature = torch.sub(slope, f, alpha=0.5).mul_(one_minus_s)  # f'' / 2

        grad_g = (gate_cotangent * up).mul_(slope).addcmul_(up_cotangent, f)
        grad_up = gate_cotangent * grad
        grad_gate = (up_cotangent * grad).mul_(slope).addcmul_(grad_up * up, half_curvature, value=2)
        return grad_g, grad_gate, grad_up.mul_(slope)
