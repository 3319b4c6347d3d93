"""Higher derivatives of operations with a hand-written backward pass.

Gradients are enabled during backward only with `create_graph=True`. A hand-written backward pass must then either
switch to differentiable operations or raise an error. torch's `once_differentiable` is not sufficient: it raises only
if the second backward pass reaches that node, and `autograd.grad` with explicit inputs can bypass the node and silently
drop the term.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor


def recompute_gradients(function: Callable[..., Tensor], inputs: Sequence[Tensor], grad: Tensor) -> tuple[Tensor, ...]:
    """Backpropagate `grad` through `function(*inputs)` with autograd. Under `create_graph`, the result has a graph."""
    create_graph = torch.is_grad_enabled()
    with torch.enable_grad():
        # Aliases give partial derivatives even if one input was computed from another, as with a tied output head.
        aliases = [x.view_as(x) if x.requires_grad else x.detach().requires_grad_() for x in inputs]
        output = function(*aliases).to(grad.dtype)
        return torch.autograd.grad(output, aliases, grad, create_graph=create_graph)


def reject_double_backward(operation: str) -> None:
    """Raise RuntimeError if backward was called with `create_graph=True`. Call it at the start of `backward`."""
    if torch.is_grad_enabled():
        raise RuntimeError(
            f"{operation} does not support double backward. For higher derivatives, run the model without autocast "
            "and outside of twice_differentiable."
        )
