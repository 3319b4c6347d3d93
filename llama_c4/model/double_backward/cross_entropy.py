"""Cross-entropy of the output head with both derivatives in closed form.

With logits z = E h, E the output head, p = softmax(z) and the first derivative a = p - onehot(y), a change dz of the
logits changes a by

    Λ dz = p · dz - p (p'dz),   Λ = diag(p) - p p'.

Autograd would keep half a dozen tensors of the logits' size, [rows, V], and pass over them again and again. Here a is
kept alone, and dz exists for a slice of rows at a time.

Letters: C hidden size, V vocabulary.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from llama_c4.model.accounting import CHUNK_ROWS
from llama_c4.model.double_backward.linear import is_graph_alone, placeholder
from llama_c4.model.ops.linear import refuse_second_derivative

IGNORED = -100
"""Label of a position that does not count."""


def double_backward_cross_entropy_sum(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
    """Sum of the cross-entropy over the labels that are not -100; twice differentiable, not three times.

    Args:
        hidden: [rows, C].
        weight: [V, C].
        labels: [rows].
    """
    return _Loss.apply(hidden, weight, labels)


class _Loss(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
        residual = hidden.new_empty(len(hidden), len(weight))
        total = hidden.new_zeros(())
        for rows in _slices(hidden):
            total += _residual(torch.mm(hidden[rows], weight.mT, out=residual[rows]), labels[rows])
        ctx.save_for_backward(hidden, weight, residual, labels)
        ctx.is_graph_alone = is_graph_alone()
        return total

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        is_unread = ctx.is_graph_alone and torch.is_grad_enabled()
        return *_Gradients.apply(grad, *ctx.saved_tensors, is_unread), None


class _Gradients(torch.autograd.Function):
    """(g a E, g a'h)."""

    @staticmethod
    def forward(
        ctx: Any, grad: Tensor, hidden: Tensor, weight: Tensor, residual: Tensor, labels: Tensor, is_unread: bool
    ) -> tuple[Tensor, Tensor]:
        of_hidden = residual @ weight
        ctx.save_for_backward(grad, hidden, weight, residual, labels, of_hidden)
        of_weight = placeholder(weight) if is_unread else (residual.mT @ hidden).mul_(grad)
        return of_hidden * grad, of_weight

    @staticmethod
    def backward(ctx: Any, hidden_change: Tensor, weight_change: Tensor) -> tuple[Tensor | None, ...]:
        refuse_second_derivative("the second derivative of the cross-entropy")
        grad, hidden, weight, residual, labels, through_weight = ctx.saved_tensors
        of_hidden, of_weight = residual @ weight_change, torch.zeros_like(weight)
        # a'dz of every row, without a pass over dz = E dh + dE h.
        slopes = (of_hidden * hidden).add_(through_weight * hidden_change).sum(dim=1, keepdim=True)  # [rows, 1]
        for rows in _slices(hidden):
            a, h, dh = residual[rows], hidden[rows], hidden_change[rows]
            dz = torch.mm(dh, weight.mT).addmm_(h, weight_change.mT)
            _curve(dz, a, slopes[rows], labels[rows])
            of_hidden[rows].addmm_(dz, weight)
            of_weight.addmm_(a.mT, dh).addmm_(dz.mT, h)
        return slopes.sum(), of_hidden.mul_(grad), of_weight.mul_(grad), None, None, None


def _slices(hidden: Tensor) -> list[slice]:
    size = CHUNK_ROWS[hidden.device.type]
    return [slice(start, start + size) for start in range(0, len(hidden), size)]


def _residual(logits: Tensor, labels: Tensor) -> Tensor:
    """Replace logits by a, 0 in rows that do not count; return their summed loss.

    logsumexp(z) = max(z) - log(max(softmax(z))), and the largest probability never underflows.
    """
    ignored, label = (labels == IGNORED).unsqueeze(1), labels.clamp_min(0).unsqueeze(1)
    of_label, largest = logits.gather(1, label), logits.amax(dim=1, keepdim=True)
    torch.softmax(logits, dim=1, out=logits)
    losses = largest - logits.amax(dim=1, keepdim=True).log_() - of_label
    logits.scatter_add_(1, label, torch.full_like(losses, -1.0))
    if ignored.any():
        logits.masked_fill_(ignored, 0)
    return losses.masked_fill_(ignored, 0).sum()


def _curve(change: Tensor, residual: Tensor, slopes: Tensor, labels: Tensor) -> None:
    """Replace dz by Λ dz, 0 in rows that do not count, given a'dz.

    With p = a + onehot: p'dz = a'dz + dz_y, and Λ dz = a · (dz - p'dz) - onehot · a'dz.
    """
    label = labels.clamp_min(0).unsqueeze(1)
    change.sub_(slopes + change.gather(1, label)).mul_(residual)
    change.scatter_add_(1, label, -slopes)  # a, and so a'dz, is 0 where the label does not count
