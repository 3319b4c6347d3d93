"""Output head and cross-entropy, summed over the non-ignored targets.

The loss is the sum of logsumexp(z) - z_y over targets y ≠ -100, with logits z = E h, hidden state h and output head E.
It is computed in float32 (float64 for float64 models). Three implementations give the same values and gradients:

* *plain* materializes all logits, [rows, V], and uses autograd. It can be differentiated any number of times.
* *chunked* fuses the output head with the loss. It processes chunks of rows in one reused buffer and computes the
  gradients in the forward pass, so the full logits are never materialized and backward only rescales. Under
  `create_graph=True`, and in a second backward pass, it recomputes the gradients with *plain*.

      dz = softmax(z) - onehot(y),   dh = dz E,   dE = sum over chunks of dzᵀ h

* *double_backward* has closed-form first and second derivatives, for Hessian-vector products (see
  `double_backward.cross_entropy`). It supports no worker axis, and falls back to *plain* for soft-capped logits.

With a worker axis (hidden [N, ..., T, C], weight [N, V, C]), the result is one sum per worker, [N].

Notation: N workers, T sequence length, C hidden size, V vocabulary size. A row is one token position.
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model.double_backward.cross_entropy import IGNORE_INDEX, double_backward_cross_entropy_sum
from llama_c4.model.ops.higher_order import recompute_gradients
from llama_c4.model.ops.linear import get_matmul_dtype, linear
from llama_c4.model.ops.tiling import CHUNK_ROWS, CPU_SOFTMAX_LOGITS, SOFTMAX_ROWS
from llama_c4.runtime.hardware.matmul import cpu_supports_bfloat16, select_matmul_library

LossImpl = Literal["plain", "chunked"]
"""The implementations available for training."""
AnyLossImpl = LossImpl | Literal["double_backward"]
MAX_LOSS_FROM_PROBABILITY = 80.0
"""Largest loss that -log p gives accurately. Probabilities below exp(-87) underflow in float32."""


def row_losses_(logits: Tensor, labels: Tensor) -> Tensor:
    """Compute the cross-entropy of each row of logits [rows, V], 0 for ignored labels. May overwrite the logits."""
    upcast = _upcast(logits)
    if not logits.is_cpu:
        return _exponentiate_(upcast, labels)[0]
    log_probabilities = torch.log_softmax(upcast, 1, out=upcast).gather(1, _label_index(labels))
    return log_probabilities.neg_().squeeze(1).masked_fill_(labels == IGNORE_INDEX, 0)


def softmax_gradient_(logits: Tensor, labels: Tensor) -> Tensor:
    """Compute the row losses, and overwrite the logits with softmax(z) - onehot(y), or 0 for ignored labels.

    On a CPU, this is a single softmax kernel, and the caller must recompute losses above `MAX_LOSS_FROM_PROBABILITY`.
    On a GPU, that check would need a host synchronization.
    """
    upcast = _upcast(logits)
    index = _label_index(labels)
    ignored = labels == IGNORE_INDEX
    if _has_cpu_values(logits):
        torch.softmax(upcast, 1, out=upcast)
        label_probabilities = upcast.gather(1, index)  # [rows, 1]
        upcast.scatter_(1, index, label_probabilities - 1)
        ignored_rows = ignored.nonzero().squeeze(1)
        upcast.index_fill_(0, ignored_rows, 0)
        losses = label_probabilities.log_().neg_().squeeze(1)
        losses.masked_fill_(ignored, 0)
    else:
        losses, sums = _exponentiate_(upcast, labels)
        ignored = ignored.unsqueeze(1)
        sums.masked_fill_(ignored, math.inf)  # the division then zeroes the ignored rows
        upcast.div_(sums)
        upcast.scatter_add_(1, index, ignored.to(upcast.dtype) - 1)  # -1 at the label, or 0 if it is ignored
    if upcast is not logits:
        logits.copy_(upcast)
    return losses


class ChunkKernels(NamedTuple):
    """Implementations of `row_losses_` and `softmax_gradient_`: (logits [rows, V], labels) → losses [rows]."""

    losses: Callable[[Tensor, Tensor], Tensor] = row_losses_
    gradient: Callable[[Tensor, Tensor], Tensor] = softmax_gradient_


EAGER_KERNELS = ChunkKernels()


class Softcap(NamedTuple):
    """Soft cap on logits l: z = height · sigmoid((l + shift) / width), dz/dl = z (height - z) / (height · width)."""

    height: float
    shift: float
    width: float

    def __call__(self, logits: Tensor) -> Tensor:
        """Cap the logits. Differentiable any number of times."""
        return self.height * torch.sigmoid((logits + self.shift) / self.width)

    def apply_(self, logits: Tensor) -> Tensor:
        """Cap the logits in place."""
        return logits.add_(self.shift).div_(self.width).sigmoid_().mul_(self.height)

    def wrap_kernels(self, kernels: ChunkKernels) -> ChunkKernels:
        """Wrap the kernels so that they cap the logits first."""

        def losses(logits: Tensor, labels: Tensor) -> Tensor:
            return kernels.losses(self.apply_(_upcast(logits)), labels)

        def gradient(logits: Tensor, labels: Tensor) -> Tensor:
            z = self.apply_(_upcast(logits))
            slope = (self.height - z).mul_(z).div_(self.height * self.width)
            losses = kernels.gradient(z, labels)
            torch.mul(z, slope, out=z)
            if z is not logits:
                logits.copy_(z)
            return losses

        return ChunkKernels(losses, gradient)


def cross_entropy_from_logits(logits: Tensor, targets: Tensor) -> Tensor:
    """Compute the cross-entropy of logits [..., V] per target [...], in at least float32; 0 for ignored targets."""
    rows = _upcast(logits).flatten(0, -2)
    return F.cross_entropy(rows, targets.flatten(), ignore_index=IGNORE_INDEX, reduction="none").view(targets.shape)


def cross_entropy_sum(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    *,
    impl: AnyLossImpl,
    kernels: ChunkKernels = EAGER_KERNELS,
    cap: Softcap | None = None,
) -> Tensor:
    """Sum the cross-entropy over all non-ignored targets.

    Args:
        hidden: Final hidden states, [..., T, C].
        weight: Output head, [V, C]; or [N, V, C] for hidden [N, ..., T, C].
        targets: Labels in [0, V) or -100, [..., T].
        impl: "plain", "chunked" or "double_backward"; see the module docstring.
        kernels: The softmax kernels of the chunked implementation, eager or compiled.
        cap: Optional soft cap on the logits.

    Returns:
        A scalar or [N], in float32 (float64 for float64 inputs). If all targets are ignored, the loss and its gradients
        are 0.
    """
    worker_axis = weight.shape[:-2]
    rows = hidden.flatten(len(worker_axis), -2)  # [rows, C] or [N, rows, C]
    labels = targets.flatten(len(worker_axis))
    if impl == "chunked":
        return chunked_cross_entropy_sum(
            rows, weight, labels, chunk_rows=CHUNK_ROWS[hidden.device.type], kernels=kernels, cap=cap
        )
    if impl == "double_backward" and cap is None:
        return double_backward_cross_entropy_sum(rows, weight, labels)
    return _plain_cross_entropy_sum(rows, weight, labels=labels, cap=cap)


def _plain_cross_entropy_sum(hidden: Tensor, weight: Tensor, *, labels: Tensor, cap: Softcap | None) -> Tensor:
    worker_axis = weight.shape[:-2]
    logits = linear(hidden, weight)
    upcast = _upcast(logits)
    if cap is not None:
        upcast = cap(upcast)
    if not worker_axis:
        return F.cross_entropy(upcast, labels, ignore_index=IGNORE_INDEX, reduction="sum")
    losses = F.cross_entropy(upcast.flatten(0, 1), labels.flatten(), ignore_index=IGNORE_INDEX, reduction="none")
    return losses.view(*worker_axis, -1).sum(dim=-1)


def chunked_cross_entropy_sum(
    hidden: Tensor,
    weight: Tensor,
    labels: Tensor,
    *,
    chunk_rows: int,
    kernels: ChunkKernels = EAGER_KERNELS,
    cap: Softcap | None = None,
) -> Tensor:
    """Sum the cross-entropy without materializing the full logits.

    Args:
        hidden: Final hidden states, [rows, C] or [N, rows, C].
        weight: Output head, [V, C] or [N, V, C].
        labels: Target ids, [rows] or [N, rows].
        chunk_rows: Rows of logits to materialize at a time. Workers are processed sequentially.
        kernels: The softmax kernels, eager or compiled.
        cap: Optional soft cap on the logits.
    """
    dtype = get_matmul_dtype(hidden.device, weight.dtype)
    kernels = kernels if cap is None else cap.wrap_kernels(kernels)
    with torch.autocast(hidden.device.type, enabled=False), select_matmul_library(hidden):
        if torch.is_grad_enabled() and (hidden.requires_grad or weight.requires_grad):
            return _ChunkedCrossEntropy.apply(hidden, weight, labels, chunk_rows, dtype, kernels, cap)
        return _sum_without_gradients(hidden, weight, labels, chunk_rows, dtype, kernels)


class _ChunkedCrossEntropy(torch.autograd.Function):
    """Computes the loss and its gradients in forward. Backward scales the gradients in place and returns them."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        labels: Tensor,
        chunk_rows: int,
        dtype: torch.dtype,
        kernels: ChunkKernels,
        cap: Softcap | None,
    ) -> Tensor:
        ctx.save_for_backward(hidden, weight, labels)
        ctx.cap = cap
        grad_hidden = torch.empty_like(hidden) if ctx.needs_input_grad[0] else None
        grad_weight = hidden.new_empty(weight.shape, dtype=weight.dtype) if ctx.needs_input_grad[1] else None
        ctx.gradients = (grad_hidden, grad_weight)
        if weight.dim() == 2:
            return _sum_and_gradients(hidden, weight, labels, chunk_rows, dtype, kernels, grad_hidden, grad_weight)

        worker_sums = []
        for i in range(len(weight)):
            worker_grad_hidden = None if grad_hidden is None else grad_hidden[i]
            worker_grad_weight = None if grad_weight is None else grad_weight[i]
            worker_sum = _sum_and_gradients(
                hidden[i], weight[i], labels[i], chunk_rows, dtype, kernels, worker_grad_hidden, worker_grad_weight
            )
            worker_sums.append(worker_sum)
        return torch.stack(worker_sums)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        gradients = ctx.gradients
        ctx.gradients = None  # they are scaled in place, so a second backward pass must recompute them
        if gradients is None or torch.is_grad_enabled():
            hidden, weight, labels = ctx.saved_tensors
            plain = partial(_plain_cross_entropy_sum, labels=labels, cap=ctx.cap)
            gradients = recompute_gradients(lambda h, w: plain(h.to(w.dtype), w), (hidden, weight), grad)
        else:
            factor = grad.view(*grad.shape, 1, 1)  # one factor per worker
            gradients = [None if g is None else g.mul_(factor) for g in gradients]
        return *gradients, None, None, None, None, None


def _sum_without_gradients(
    hidden: Tensor, weight: Tensor, labels: Tensor, chunk_rows: int, dtype: torch.dtype, kernels: ChunkKernels
) -> Tensor:
    """Sum the loss without computing gradients, for evaluation."""
    if weight.dim() == 3:
        workers = zip(hidden, weight, labels, strict=True)
        return torch.stack([_sum_without_gradients(*worker, chunk_rows, dtype, kernels) for worker in workers])
    losses = list(_iter_row_losses(hidden, weight, labels, chunk_rows, dtype, kernels))
    return torch.cat(losses).sum()


@torch.no_grad()
def compute_token_losses(hidden: Tensor, weight: Tensor, targets: Tensor, *, cap: Softcap | None = None) -> Tensor:
    """Compute the per-token cross-entropy, without gradients and without materializing the full logits.

    Args:
        hidden: Final hidden states, [..., T, C].
        weight: Output head of a single model, [V, C].
        targets: Labels in [0, V) or -100, [..., T].
        cap: Optional soft cap on the logits.

    Returns:
        Losses [..., T] in float32 (float64 for float64 inputs), with NaN for ignored targets.
    """
    dtype = get_matmul_dtype(hidden.device, weight.dtype)
    with torch.autocast(hidden.device.type, enabled=False), select_matmul_library(hidden):
        rows = hidden.flatten(0, -2)
        labels = targets.flatten()
        chunk_rows = CHUNK_ROWS[hidden.device.type]
        kernels = EAGER_KERNELS if cap is None else cap.wrap_kernels(EAGER_KERNELS)
        losses = torch.cat(list(_iter_row_losses(rows, weight, labels, chunk_rows, dtype, kernels)))
    return losses.masked_fill_(labels == IGNORE_INDEX, torch.nan).view(targets.shape)


def _iter_row_losses(
    hidden: Tensor, weight: Tensor, labels: Tensor, chunk_rows: int, dtype: torch.dtype, kernels: ChunkKernels
) -> Iterator[Tensor]:
    """Yield the row losses in order, a few rows at a time. Ignored labels give 0."""
    states, head = _cast_operands(hidden, weight, dtype)
    logits = states.new_empty(min(chunk_rows, len(states)), len(head))
    for rows, targets in zip(states.split(chunk_rows), labels.split(chunk_rows), strict=True):
        z = torch.mm(rows, head.mT, out=logits[: len(rows)])
        softmax_rows = count_softmax_rows(z.device.type, vocab_size=len(head))
        for logit_slice, label_slice in zip(z.split(softmax_rows), targets.split(softmax_rows), strict=True):
            yield kernels.losses(logit_slice, label_slice)


def _sum_and_gradients(
    hidden: Tensor,
    weight: Tensor,
    labels: Tensor,
    chunk_rows: int,
    dtype: torch.dtype,
    kernels: ChunkKernels,
    grad_hidden: Tensor | None,
    grad_weight: Tensor | None,
) -> Tensor:
    """Return one model's loss sum, and fill `grad_hidden` [rows, C] and `grad_weight` [V, C] unless None."""
    states, head = _cast_operands(hidden, weight, dtype)
    logits = states.new_empty(min(chunk_rows, len(states)), len(head))
    losses: list[Tensor] = []
    for start in range(0, len(hidden), chunk_rows):
        rows = slice(start, start + chunk_rows)
        chunk = states[rows]
        # `dz` holds the chunk's logits [rows, V] until the kernel overwrites them with their gradient.
        dz = torch.mm(chunk, head.mT, out=logits[: len(chunk)])
        softmax_rows = count_softmax_rows(dz.device.type, vocab_size=len(head))
        for logit_slice, label_slice in zip(dz.split(softmax_rows), labels[rows].split(softmax_rows), strict=True):
            losses.append(kernels.gradient(logit_slice, label_slice))
        if grad_hidden is not None:
            _accumulate_matmul(grad_hidden[rows], dz, head, overwrite=True)
        if grad_weight is not None:
            _accumulate_matmul(grad_weight, dz.mT, chunk, overwrite=start == 0)
    row_losses = torch.cat(losses)
    if _has_cpu_values(row_losses) and (row_losses > MAX_LOSS_FROM_PROBABILITY).any():
        return _sum_without_gradients(hidden, weight, labels, chunk_rows, dtype, kernels)
    return row_losses.sum()


def count_softmax_rows(device_type: str, vocab_size: int) -> int:
    """Count the rows of logits per softmax call: on a CPU, 512 for V = 512, and 64 for V = 32,000."""
    min_rows = SOFTMAX_ROWS[device_type]
    if device_type != "cpu":
        return min_rows
    multiple = max(1, CPU_SOFTMAX_LOGITS // (min_rows * vocab_size))  # whole multiples fill the SIMD vectors
    return min(multiple * min_rows, CHUNK_ROWS["cpu"])


def _cast_operands(hidden: Tensor, weight: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Cast hidden states and head to the matmul dtype. CPUs without bfloat16 get rounded values in float32."""
    states = hidden.to(dtype)
    head = weight.to(dtype)
    if dtype == torch.bfloat16 and hidden.device.type == "cpu" and not cpu_supports_bfloat16():
        return states.float(), head.float()
    return states, head


def _has_cpu_values(x: Tensor) -> bool:
    """Check that code may branch on a tensor's values: it is neither on a GPU nor a fake tensor."""
    return x.is_cpu and type(x) is Tensor


def _upcast(logits: Tensor) -> Tensor:
    """Cast to at least float32. Returns the same tensor if no cast is needed."""
    return logits.to(torch.promote_types(logits.dtype, torch.float32))


def _exponentiate_(z: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Overwrite logits [rows, V] with exp(z - max z).

    Returns:
        The losses log(sum) - (z_y - max z), [rows], with 0 for ignored labels, and the row sums, [rows, 1].
    """
    label_logit = z.gather(1, _label_index(labels))
    max_logit = z.amax(dim=1, keepdim=True)
    sums = z.sub_(max_logit).exp_().sum(dim=1, keepdim=True)
    losses = sums.log() - (label_logit - max_logit)  # this order keeps small losses precise for large logits
    return losses.squeeze(1).masked_fill_(labels == IGNORE_INDEX, 0), sums


def _label_index(labels: Tensor) -> Tensor:
    """Return the labels as a gather index, [rows, 1]. Ignored labels map to column 0."""
    return labels.clamp_min(0).unsqueeze(1)


def _accumulate_matmul(total: Tensor, a: Tensor, b: Tensor, *, overwrite: bool) -> None:
    """Add a @ b to `total`, or overwrite `total` with it."""
    beta = 0.0 if overwrite else 1.0
    if total.dtype == a.dtype:
        torch.addmm(total, a, b, beta=beta, out=total)
    elif a.is_cuda:  # CUDA can accumulate into a wider dtype than its inputs
        torch.addmm(total, a, b, out_dtype=total.dtype, beta=beta, out=total)
    elif overwrite:
        total.copy_(torch.mm(a, b))
    else:
        total.add_(torch.mm(a, b))
