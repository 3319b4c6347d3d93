"""Projections and look-ups whose weight gradient is a graph without a value, for Hessian-vector products.

H v = ∇ <∇L, v> needs the graph of the gradient and never its value. So inside `graph_alone` the gradient of a weight,
g'x, is a placeholder that can only be differentiated: a ninth of the arithmetic of H v is saved. A weight must be
linear in the parameters; a derivative that does read the placeholder is NaN.

Letters: n inputs, m outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from llama_c4.model.ops.linear import refuse_second_derivative

_IS_GRAPH_ALONE = ContextVar("graph_alone", default=False)


@contextmanager
def graph_alone() -> Iterator[None]:
    """Gradients of what is computed inside have the right graph; those of weights hold NaN instead of their values."""
    token = _IS_GRAPH_ALONE.set(True)
    try:
        with _UnreadProducts():
            yield
    finally:
        _IS_GRAPH_ALONE.reset(token)


def is_graph_alone() -> bool:
    """Whether `graph_alone` is in force; to be asked in a forward pass, as backward may run in another thread."""
    return _IS_GRAPH_ALONE.get()


def contexts_of_recomputation() -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
    """For `torch.utils.checkpoint`: what is computed again in backward has the graph that it had at first."""
    return nullcontext(), graph_alone() if is_graph_alone() else nullcontext()


def placeholder(weight: Tensor) -> Tensor:
    """NaN in the shape of a weight, without its memory."""
    return weight.new_full((), torch.nan).expand(weight.shape)


class _UnreadProducts(TorchFunctionMode):
    """Takes over look-ups, and products with a plain matrix, without a bias and outside of autocast, which casts."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        own = {F.linear: _Product, F.embedding: _Lookup}.get(func)
        if own is None or len(args) != 2 or kwargs or args[1].dim() != 2:
            return func(*args, **(kwargs or {}))
        return func(*args) if torch.is_autocast_enabled(args[0].device.type) else own.apply(*args)


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        return F.linear(x, weight)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        x, weight = ctx.saved_tensors
        if torch.is_grad_enabled():
            return _Gradients.apply(grad, x, weight)
        return grad @ weight, grad.flatten(0, -2).mT @ x.flatten(0, -2)  # the second walk, whose values are H v


class _Gradients(torch.autograd.Function):
    """(g · weight, a placeholder of g'x)."""

    @staticmethod
    def forward(ctx: Any, grad: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, Tensor]:
        ctx.save_for_backward(grad, x, weight)
        return grad @ weight, placeholder(weight)

    @staticmethod
    def backward(ctx: Any, x_change: Tensor, weight_change: Tensor) -> tuple[Tensor, ...]:
        refuse_second_derivative("the second derivative of a product")
        grad, x, weight = ctx.saved_tensors
        g, rows, dx = grad.flatten(0, -2), x.flatten(0, -2), x_change.flatten(0, -2)
        of_grad = torch.mm(dx, weight.mT).addmm_(rows, weight_change.mT)
        return of_grad.view_as(grad), torch.mm(g, weight_change).view_as(x), g.mT @ dx


class _Lookup(torch.autograd.Function):
    """Rows of a matrix."""

    @staticmethod
    def forward(ctx: Any, ids: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(ids, weight)
        return F.embedding(ids, weight)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[None, Tensor]:
        ids, weight = ctx.saved_tensors
        if torch.is_grad_enabled():
            return None, _LookupGradient.apply(grad, ids, weight)
        return None, torch.ops.aten.embedding_dense_backward(grad, ids, len(weight), -1, False)


class _LookupGradient(torch.autograd.Function):
    """A placeholder of the gradient, which is linear in `grad`."""

    @staticmethod
    def forward(ctx: Any, grad: Tensor, ids: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(ids)
        return placeholder(weight)

    @staticmethod
    def backward(ctx: Any, weight_change: Tensor) -> tuple[Tensor, None, None]:
        refuse_second_derivative("the second derivative of a look-up")
        return F.embedding(ctx.saved_tensors[0], weight_change), None, None
