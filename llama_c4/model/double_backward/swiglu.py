"""silu(gate) · up with both derivatives in closed form, in few passes over memory.

With s = sigmoid(x) and f = silu(x) = x s:   f' = s + f (1 - s),   f'' = (1 - s) (2 f' - f).

Letters: F intermediate size.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.ops.linear import refuse_second_derivative


def double_backward_gate(gate: Tensor, up: Tensor) -> Tensor:
    """silu(gate) · up, [..., F]; twice differentiable, not three times."""
    return _Gate.apply(gate, up)


class _Gate(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        ctx.save_for_backward(gate, up)
        ctx.save_for_forward(gate, up)
        return F.silu(gate).mul_(up)

    @staticmethod
    def jvp(ctx: Any, gate_change: Tensor, up_change: Tensor) -> Tensor:
        gate, up = ctx.saved_tensors
        return torch.ops.aten.silu_backward(gate_change * up, gate) + F.silu(gate) * up_change

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        return _Gradients.apply(grad, *ctx.saved_tensors)


class _Gradients(torch.autograd.Function):
    """(grad · up · f', grad · f)."""

    @staticmethod
    def forward(ctx: Any, grad: Tensor, gate: Tensor, up: Tensor) -> tuple[Tensor, Tensor]:
        ctx.save_for_backward(grad, gate, up)
        return torch.ops.aten.silu_backward(grad * up, gate), F.silu(gate).mul_(grad)

    @staticmethod
    def backward(ctx: Any, gate_change: Tensor, up_change: Tensor) -> tuple[Tensor, ...]:
        refuse_second_derivative("the second derivative of the SwiGLU gate")
        grad, gate, up = ctx.saved_tensors
        s = torch.sigmoid(gate)
        f, rest = gate * s, 1 - s
        slope = s.addcmul_(f, rest)  # f'
        half_bend = torch.sub(slope, f, alpha=0.5).mul_(rest)  # f'' / 2
        of_grad = (gate_change * up).mul_(slope).addcmul_(up_change, f)
        of_up = gate_change * grad
        of_gate = (up_change * grad).mul_(slope).addcmul_(of_up * up, half_bend, value=2)
        return of_grad, of_gate, of_up.mul_(slope)
