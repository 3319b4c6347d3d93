"""Cross-entropy of the tied output head, summed over the targets that count.

sum over targets y ≠ -100 of (logsumexp(z) - z_y) with logits z = E h and E the output head, in float32 (float64 for
float64 models).

Three forms with equal values and gradients. *plain* computes the logits of all rows, [rows, V], and lets autograd
differentiate: any order of derivative. *chunked* walks over slices of rows with one buffer, and computes the gradients
of hidden states and weight in the same walk, so the whole logits never exist and backward only scales what is there:

    dz = softmax(z) - onehot(y),   dh = dz E,   dE = sum over slices of dzᵀ h.

It has a first derivative only. *double_backward* is for Hessian-vector products and has two in closed form (see
`double_backward_loss`); it knows no workers. With capped logits it is the plain form.

With a worker axis (hidden [N, ..., T, C], weight [N, V, C]) the sum is taken for every worker alone, [N].

Letters: N workers, T tokens, C hidden size, V vocabulary.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.accounting import CHUNK_ROWS, SOFTMAX_ROWS
from llama_c4.model.double_backward.cross_entropy import IGNORED, double_backward_cross_entropy_sum
from llama_c4.model.ops.linear import cpu_multiplies_bfloat16, linear, product_dtype, refuse_second_derivative

LossForm = Literal["plain", "chunked"]
"""Of training."""
AnyLossForm = LossForm | Literal["double_backward"]


def row_losses_(logits: Tensor, labels: Tensor) -> Tensor:
    """The cross-entropy of every row of logits [rows, V]; 0 where the label does not count. Overwrites the logits."""
    return _exponentiate(_widened(logits), labels)[0]


def softmax_gradient_(logits: Tensor, labels: Tensor) -> Tensor:
    """The same, and the logits become softmax(z) - onehot(y), or 0 where the label does not count."""
    wide = _widened(logits)
    losses, sums = _exponentiate(wide, labels)
    ignored = (labels == IGNORED).unsqueeze(1)
    wide.div_(sums.masked_fill_(ignored, math.inf)).scatter_add_(1, _index(labels), ignored.to(wide.dtype) - 1)
    if wide is not logits:
        logits.copy_(wide)
    return losses


class SliceKernels(NamedTuple):
    """`row_losses_` and `softmax_gradient_`, or others in their place: (logits [rows, V], labels) → losses [rows]."""

    losses: Callable[[Tensor, Tensor], Tensor] = row_losses_
    gradient: Callable[[Tensor, Tensor], Tensor] = softmax_gradient_


EAGER = SliceKernels()


class Softcap(NamedTuple):
    """A bound for logits l: z = height · sigmoid((l + shift) / width), dz/dl = z (height - z) / (height · width)."""

    height: float
    shift: float
    width: float

    def __call__(self, logits: Tensor) -> Tensor:
        """z, differentiable any number of times."""
        return self.height * torch.sigmoid((logits + self.shift) / self.width)

    def apply_(self, logits: Tensor) -> Tensor:
        """Replace logits by z."""
        return logits.add_(self.shift).div_(self.width).sigmoid_().mul_(self.height)

    def over(self, kernels: SliceKernels) -> SliceKernels:
        """The kernels for logits that are still to be capped."""

        def losses(logits: Tensor, labels: Tensor) -> Tensor:
            return kernels.losses(self.apply_(_widened(logits)), labels)

        def gradient(logits: Tensor, labels: Tensor) -> Tensor:
            z = self.apply_(_widened(logits))
            slope = (self.height - z).mul_(z).div_(self.height * self.width)
            losses = kernels.gradient(z, labels)
            torch.mul(z, slope, out=z)
            if z is not logits:
                logits.copy_(z)
            return losses

        return SliceKernels(losses, gradient)


def cross_entropy_sum(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    *,
    form: AnyLossForm,
    kernels: SliceKernels = EAGER,
    cap: Softcap | None = None,
) -> Tensor:
    """Sum of the cross-entropy over all targets that count.

    Args:
        hidden: Final hidden states, [..., T, C].
        weight: Output head, [V, C]; or [N, V, C] for hidden [N, ..., T, C].
        targets: Labels in [0, V) or -100, [..., T].
        cap: Bounds the logits.
    Returns:
        Scalar, or [N]; float32 (float64 for float64 operands); 0 with zero gradients where no target counts.
    """
    workers = weight.shape[:-2]
    rows, labels = hidden.flatten(len(workers), -2), targets.flatten(len(workers))
    if form == "chunked":
        own = kernels if cap is None else cap.over(kernels)
        return chunked_cross_entropy_sum(rows, weight, labels, chunk_rows=CHUNK_ROWS[hidden.device.type], kernels=own)
    if form == "double_backward" and cap is None:
        return double_backward_cross_entropy_sum(rows, weight, labels)
    logits = linear(rows, weight)
    wide = _widened(logits)
    if cap is not None:
        wide = cap(wide)
    if not workers:
        return F.cross_entropy(wide, labels, ignore_index=IGNORED, reduction="sum")
    losses = F.cross_entropy(wide.flatten(0, 1), labels.flatten(), ignore_index=IGNORED, reduction="none")
    return losses.view(*workers, -1).sum(dim=-1)


def chunked_cross_entropy_sum(
    hidden: Tensor, weight: Tensor, labels: Tensor, *, chunk_rows: int, kernels: SliceKernels = EAGER
) -> Tensor:
    """The chunked form.

    Args:
        hidden: [rows, C], or [N, rows, C].
        weight: [V, C], or [N, V, C].
        labels: [rows], or [N, rows].
        chunk_rows: Rows whose logits exist at once; workers take turns.
    Raises:
        RuntimeError: in backward, when a second derivative is asked for or the graph is walked twice.
    """
    dtype = product_dtype(hidden.device, weight.dtype)
    with torch.autocast(hidden.device.type, enabled=False):
        if torch.is_grad_enabled() and (hidden.requires_grad or weight.requires_grad):
            return _ChunkedCrossEntropy.apply(hidden, weight, labels, chunk_rows, dtype, kernels)
        return _sum_alone(hidden, weight, labels, chunk_rows, dtype, kernels)


class _ChunkedCrossEntropy(torch.autograd.Function):
    """Sum and gradients in one walk; backward scales the gradients in place and hands them over."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        labels: Tensor,
        chunk_rows: int,
        dtype: torch.dtype,
        kernels: SliceKernels,
    ) -> Tensor:
        grad_hidden = torch.empty_like(hidden) if ctx.needs_input_grad[0] else None
        grad_weight = hidden.new_empty(weight.shape, dtype=weight.dtype) if ctx.needs_input_grad[1] else None
        ctx.gradients = (grad_hidden, grad_weight)
        if weight.dim() == 2:
            return _sum_and_gradients(hidden, weight, labels, chunk_rows, dtype, kernels, grad_hidden, grad_weight)
        return torch.stack(
            [
                _sum_and_gradients(
                    hidden[i],
                    weight[i],
                    labels[i],
                    chunk_rows,
                    dtype,
                    kernels,
                    None if grad_hidden is None else grad_hidden[i],
                    None if grad_weight is None else grad_weight[i],
                )
                for i in range(len(weight))
            ]
        )

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        refuse_second_derivative("the chunked cross-entropy")
        if ctx.gradients is None:
            raise RuntimeError("the chunked cross-entropy keeps its gradients for one backward; it was called twice")
        gradients, ctx.gradients = ctx.gradients, None
        factor = grad.view(*grad.shape, 1, 1)  # of every worker
        return *(None if g is None else g.mul_(factor) for g in gradients), None, None, None, None


def _sum_alone(
    hidden: Tensor, weight: Tensor, labels: Tensor, chunk_rows: int, dtype: torch.dtype, kernels: SliceKernels
) -> Tensor:
    """The sum without gradients, for evaluation."""
    if weight.dim() == 3:
        workers = zip(hidden, weight, labels, strict=True)
        return torch.stack([_sum_alone(*worker, chunk_rows, dtype, kernels) for worker in workers])
    return torch.cat(list(_losses_in_slices(hidden, weight, labels, chunk_rows, dtype, kernels))).sum()


@torch.no_grad()
def target_losses(hidden: Tensor, weight: Tensor, targets: Tensor, *, cap: Softcap | None = None) -> Tensor:
    """The cross-entropy of every target by itself, without gradients and without the whole logits.

    Args:
        hidden: Final hidden states, [..., T, C].
        weight: Output head of one model, [V, C].
        targets: Labels in [0, V) or -100, [..., T].
        cap: Bounds the logits.
    Returns:
        [..., T], float32 (float64 for float64 operands); NaN where no target counts.
    """
    dtype = product_dtype(hidden.device, weight.dtype)
    with torch.autocast(hidden.device.type, enabled=False):
        rows, labels, size = hidden.flatten(0, -2), targets.flatten(), CHUNK_ROWS[hidden.device.type]
        kernels = EAGER if cap is None else cap.over(EAGER)
        losses = torch.cat(list(_losses_in_slices(rows, weight, labels, size, dtype, kernels)))
    return losses.masked_fill_(labels == IGNORED, torch.nan).view(targets.shape)


def _losses_in_slices(
    hidden: Tensor, weight: Tensor, labels: Tensor, chunk_rows: int, dtype: torch.dtype, kernels: SliceKernels
) -> Iterator[Tensor]:
    """The cross-entropy of one row after another, 0 where the label does not count; each time a few rows, [r]."""
    states, head = _operands(hidden, weight, dtype)
    logits = states.new_empty(min(chunk_rows, len(states)), len(head))
    for rows, targets in zip(states.split(chunk_rows), labels.split(chunk_rows), strict=True):
        z = torch.mm(rows, head.mT, out=logits[: len(rows)])
        few = SOFTMAX_ROWS[z.device.type]
        for part, label in zip(z.split(few), targets.split(few), strict=True):
            yield kernels.losses(part, label)


def _sum_and_gradients(
    hidden: Tensor,
    weight: Tensor,
    labels: Tensor,
    chunk_rows: int,
    dtype: torch.dtype,
    kernels: SliceKernels,
    grad_hidden: Tensor | None,
    grad_weight: Tensor | None,
) -> Tensor:
    """The sum of one model; fills the gradients of hidden [rows, C] and weight [V, C] where they are wanted."""
    states, head = _operands(hidden, weight, dtype)
    logits = states.new_empty(min(chunk_rows, len(states)), len(head))
    losses: list[Tensor] = []
    for start in range(0, len(hidden), chunk_rows):
        rows = slice(start, start + chunk_rows)
        own = states[rows]
        dz = torch.mm(own, head.mT, out=logits[: len(own)])
        few = SOFTMAX_ROWS[dz.device.type]
        losses += map(kernels.gradient, dz.split(few), labels[rows].split(few))
        if grad_hidden is not None:
            _add_product(grad_hidden[rows], dz, head, first=True)
        if grad_weight is not None:
            _add_product(grad_weight, dz.mT, own, first=start == 0)
    return torch.cat(losses).sum()


def _operands(hidden: Tensor, weight: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Hidden states and head as the products take them; emulated bfloat16 is rounded and widened again."""
    states, head = hidden.to(dtype), weight.to(dtype)
    if dtype == torch.bfloat16 and hidden.device.type == "cpu" and not cpu_multiplies_bfloat16():
        return states.float(), head.float()
    return states, head


def _widened(logits: Tensor) -> Tensor:
    """In float32 at least; the same tensor where it is that already."""
    return logits.to(torch.promote_types(logits.dtype, torch.float32))


def _exponentiate(z: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Replace logits [rows, V] by exp(z - max z).

    Returns:
        The losses log(sum) - (z_y - max z), [rows], 0 where the label does not count; and the sums, [rows, 1].
    """
    of_label, largest = z.gather(1, _index(labels)), z.amax(dim=1, keepdim=True)
    sums = z.sub_(largest).exp_().sum(dim=1, keepdim=True)
    losses = sums.log() - (of_label - largest)  # in this order large logits take no digits from small losses
    return losses.squeeze(1).masked_fill_(labels == IGNORED, 0), sums


def _index(labels: Tensor) -> Tensor:
    """Columns of the labels, [rows, 1]; any column for one that does not count."""
    return labels.clamp_min(0).unsqueeze(1)


def _add_product(total: Tensor, a: Tensor, b: Tensor, *, first: bool) -> None:
    """total += a b, or total = a b for the first."""
    beta = 0.0 if first else 1.0
    if total.dtype == a.dtype:
        torch.addmm(total, a, b, beta=beta, out=total)
    elif a.is_cuda:  # its kernels write the sum wider than their operands
        torch.addmm(total, a, b, out_dtype=total.dtype, beta=beta, out=total)
    elif first:
        total.copy_(torch.mm(a, b))
    else:
        total.add_(torch.mm(a, b))
