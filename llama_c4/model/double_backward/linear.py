"""Linear layers and embeddings that skip computing the weight gradient, for Hessian-vector products (HVPs).

For a loss L with Hessian H, H v = ∇ <∇L, v> needs the autograd graph of the gradient, but not its value. Inside
`graph_only_gradients`, the weight gradient gᵀx (for output gradient g and input x) is therefore replaced by a
differentiable placeholder filled with NaN. This saves one ninth of an HVP's FLOPs. It is valid only if the weight is a
linear function of the parameters, so other weights, such as parametrized ones, keep their true gradient.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from llama_c4.model.ops.higher_order import reject_double_backward

_GRAPH_ONLY = ContextVar("graph_only", default=False)
_REARRANGING_NODES = frozenset(
    f"{name}Backward0"
    for name in ("Cat", "Clone", "Select", "Slice", "Split", "T", "Transpose", "Unbind", "UnsafeView", "View")
)


@contextmanager
def graph_only_gradients() -> Iterator[None]:
    """Replace the weight gradients of the enclosed forward pass by NaN placeholders that can be differentiated."""
    with _GRAPH_ONLY.set(True), _GraphOnlyMode():
        yield


def skips_gradient(weight: Tensor) -> bool:
    """Check whether a weight's gradient may be a placeholder. Call it in forward: backward may use another thread."""
    return _GRAPH_ONLY.get() and (weight.grad_fn is None or _only_rearranges(weight.grad_fn))


def _only_rearranges(node: Any) -> bool:
    """Check whether the autograd graph below a node only selects, reorders and concatenates parameters."""
    if node is None or not node.next_functions:
        return True
    return node.name() in _REARRANGING_NODES and all(_only_rearranges(child) for child, _ in node.next_functions)


def build_checkpoint_contexts() -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
    """Return the `context_fn` contexts that make activation checkpointing rebuild the same autograd graph."""
    recomputation_context = _ReusableGraphOnlyContext() if _GRAPH_ONLY.get() else nullcontext()
    return nullcontext(), recomputation_context


class _ReusableGraphOnlyContext(AbstractContextManager[None]):
    """`graph_only_gradients` for a checkpoint, which enters its context again in each backward pass."""

    def __init__(self) -> None:
        self._stack = ExitStack()

    def __enter__(self) -> None:
        self._stack.enter_context(graph_only_gradients())

    def __exit__(self, *error: object) -> None:
        self._stack.close()


def nan_placeholder(weight: Tensor) -> Tensor:
    """Return a NaN tensor of the weight's shape that is backed by a single element."""
    return weight.new_full((), torch.nan).expand(weight.shape)


class _GraphOnlyMode(TorchFunctionMode):
    """Intercepts `F.embedding` and bias-free `F.linear` calls with a 2-D weight, unless autocast is enabled."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        replacement = {F.linear: _Linear, F.embedding: _Embedding}.get(func)
        if replacement is None or len(args) != 2 or kwargs:
            return func(*args, **(kwargs or {}))
        x, weight = args
        if weight.dim() != 2 or not skips_gradient(weight) or torch.is_autocast_enabled(x.device.type):
            return func(x, weight)
        return replacement.apply(x, weight)


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        return F.linear(x, weight)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        x, weight = ctx.saved_tensors
        if torch.is_grad_enabled():
            return _LinearBackward.apply(grad, x, weight)
        return grad @ weight, grad.flatten(0, -2).mT @ x.flatten(0, -2)  # second backward pass: H v


class _LinearBackward(torch.autograd.Function):
    """The backward pass as a differentiable function: (g · weight, a placeholder for gᵀx)."""

    @staticmethod
    def forward(ctx: Any, grad: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, Tensor]:
        ctx.save_for_backward(grad, x, weight)
        return grad @ weight, nan_placeholder(weight)

    @staticmethod
    def backward(ctx: Any, x_cotangent: Tensor, weight_cotangent: Tensor) -> tuple[Tensor, ...]:
        reject_double_backward("the second derivative of a linear layer")
        grad, x, weight = ctx.saved_tensors
        g = grad.flatten(0, -2)  # [rows, outputs]
        rows = x.flatten(0, -2)  # [rows, inputs]
        dx = x_cotangent.flatten(0, -2)  # [rows, inputs]

        grad_g = torch.mm(dx, weight.mT).addmm_(rows, weight_cotangent.mT)
        grad_x = torch.mm(g, weight_cotangent)
        grad_weight = g.mT @ dx
        return grad_g.view_as(grad), grad_x.view_as(x), grad_weight


class _Embedding(torch.autograd.Function):
    """Embedding lookup with a placeholder weight gradient."""

    @staticmethod
    def forward(ctx: Any, ids: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(ids, weight)
        return F.embedding(ids, weight)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[None, Tensor]:
        ids, weight = ctx.saved_tensors
        if torch.is_grad_enabled():
            return None, _EmbeddingBackward.apply(grad, ids, weight)
        # The last two arguments select no padding index and no scaling by frequency.
        return None, torch.ops.aten.embedding_dense_backward(grad, ids, len(weight), -1, False)


class _EmbeddingBackward(torch.autograd.Function):
    """A placeholder for the embedding gradient, which is linear in `grad`."""

    @staticmethod
    def forward(ctx: Any, grad: Tensor, ids: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(ids)
        return nan_placeholder(weight)

    @staticmethod
    def backward(ctx: Any, weight_cotangent: Tensor) -> tuple[Tensor, None, None]:
        reject_double_backward("the second derivative of an embedding")
        return F.embedding(ctx.saved_tensors[0], weight_cotangent), None, None
