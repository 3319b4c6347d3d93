"""Output head and cross-entropy with closed-form backward and double backward.

Let h be a hidden state, y its label, E the output head, z = E h the logits, p = softmax(z), and a = p - onehot(y) the
residual, which is the gradient with respect to the logits. A perturbation dz of the logits changes a by

    Λ dz = p · dz - p (p'dz),   Λ = diag(p) - p p'.

Autograd would save about six tensors of shape [rows, V] and make many passes over them. This implementation saves only
a, and materializes dz one chunk of rows at a time.

Notation: C hidden size, V vocabulary size, one row per token; ' is the transpose and · the element-wise product.
"""

from typing import Any

import torch
from torch import Tensor

from llama_c4.model.double_backward.linear import nan_placeholder, skips_gradient
from llama_c4.model.ops.higher_order import reject_double_backward
from llama_c4.model.ops.tiling import CHUNK_ROWS

IGNORE_INDEX = -100
"""Label of positions that are excluded from the loss."""


def double_backward_cross_entropy_sum(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
    """Sum the cross-entropy over all labels except -100. Differentiable exactly twice.

    Args:
        hidden: Final hidden states, [rows, C].
        weight: Output head, [V, C].
        labels: Target ids, [rows].
    """
    return _CrossEntropy.apply(hidden, weight, labels)


class _CrossEntropy(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
        residual = hidden.new_empty(len(hidden), len(weight))
        total = hidden.new_zeros(())
        for rows in _row_chunks(hidden):
            logits = torch.mm(hidden[rows], weight.mT, out=residual[rows])  # [rows, V]
            total += _logits_to_residual_(logits, labels[rows])
        ctx.save_for_backward(hidden, weight, residual, labels)
        ctx.graph_only = skips_gradient(weight)
        return total

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        skip_weight_grad = ctx.graph_only and torch.is_grad_enabled()
        grad_hidden, grad_weight = _CrossEntropyBackward.apply(grad, *ctx.saved_tensors, skip_weight_grad)
        return grad_hidden, grad_weight, None


class _CrossEntropyBackward(torch.autograd.Function):
    """The backward pass as a differentiable function: (g a E, g a'h) for the output gradient g."""

    @staticmethod
    def forward(
        ctx: Any, grad: Tensor, hidden: Tensor, weight: Tensor, residual: Tensor, labels: Tensor, skip_weight_grad: bool
    ) -> tuple[Tensor, Tensor]:
        grad_hidden = residual @ weight
        ctx.save_for_backward(grad, hidden, weight, residual, labels, grad_hidden)
        grad_weight = nan_placeholder(weight) if skip_weight_grad else (residual.mT @ hidden).mul_(grad)
        return grad_hidden * grad, grad_weight

    @staticmethod
    def backward(ctx: Any, hidden_cotangent: Tensor, weight_cotangent: Tensor) -> tuple[Tensor | None, ...]:
        reject_double_backward("the second derivative of the cross-entropy")
        grad, hidden, weight, residual, labels, residual_times_weight = ctx.saved_tensors
        grad_hidden = residual @ weight_cotangent  # [rows, C]
        grad_weight = torch.zeros_like(weight)

        # Compute a'dz per row without a pass over dz = E dh + dE h.
        a_dot_dz = (grad_hidden * hidden).add_(residual_times_weight * hidden_cotangent)
        a_dot_dz = a_dot_dz.sum(dim=1, keepdim=True)  # [rows, 1]

        for rows in _row_chunks(hidden):
            a = residual[rows]
            h = hidden[rows]
            dh = hidden_cotangent[rows]
            dz = torch.mm(dh, weight.mT).addmm_(h, weight_cotangent.mT)
            _apply_softmax_hessian_(dz, a, a_dot_dz[rows], labels[rows])
            grad_hidden[rows].addmm_(dz, weight)
            grad_weight.addmm_(a.mT, dh).addmm_(dz.mT, h)
        return a_dot_dz.sum(), grad_hidden.mul_(grad), grad_weight.mul_(grad), None, None, None


def _row_chunks(hidden: Tensor) -> list[slice]:
    size = CHUNK_ROWS[hidden.device.type]
    return [slice(start, start + size) for start in range(0, len(hidden), size)]


def _logits_to_residual_(logits: Tensor, labels: Tensor) -> Tensor:
    """Overwrite the logits with the residual a, which is 0 in ignored rows, and return the summed loss.

    Uses logsumexp(z) = max(z) - log(max(softmax(z))), which is safe because the largest probability never underflows.
    """
    ignored = (labels == IGNORE_INDEX).unsqueeze(1)  # [rows, 1]
    label = labels.clamp_min(0).unsqueeze(1)  # a valid index, also in ignored rows
    label_logit = logits.gather(1, label)
    max_logit = logits.amax(dim=1, keepdim=True)

    torch.softmax(logits, dim=1, out=logits)
    losses = max_logit - logits.amax(dim=1, keepdim=True).log_() - label_logit

    logits.scatter_add_(1, label, torch.full_like(losses, -1.0))  # subtracts onehot(y)
    if ignored.any():
        logits.masked_fill_(ignored, 0)
    return losses.masked_fill_(ignored, 0).sum()


def _apply_softmax_hessian_(dz: Tensor, residual: Tensor, a_dot_dz: Tensor, labels: Tensor) -> None:
    """Overwrite dz with Λ dz, which is 0 in ignored rows.

    With p = a + onehot: p'dz = a'dz + dz_y, and Λ dz = a · (dz - p'dz) - onehot · a'dz.
    """
    label = labels.clamp_min(0).unsqueeze(1)
    dz.sub_(a_dot_dz + dz.gather(1, label)).mul_(residual)
    dz.scatter_add_(1, label, -a_dot_dz)  # in ignored rows, a = 0 and therefore a'dz = 0
