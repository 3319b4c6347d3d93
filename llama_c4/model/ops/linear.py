"""Matrix products of the model in the precision of the surrounding autocast.

Under bfloat16 autocast a product has both operands rounded to bfloat16, sums in float32 and rounds its result to
bfloat16. A CPU with bfloat16 instructions does that in its kernels. On a CPU without them torch falls back to loops
that are 4 to 70 times slower than its float32 product, so the same arithmetic is done by the float32 kernel here:
operands are rounded, widened and multiplied, and the result is rounded. Gradients of weights are not, and neither are
logits and their gradient in the chunked loss.

A weight may have a leading worker axis, [N, m, n]: row i of the operand, [N, ..., n], then meets the matrix of worker i
in one batched product.

Letters: N workers, n inputs, m outputs of a projection.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

CPUINFO = Path("/proc/cpuinfo")
_VERY_NARROW = "float16 is not a precision of this project: its range needs a loss scaler; use bfloat16 or float32"


def _has_instructions() -> bool:
    if not torch.backends.mkldnn.is_available():  # a build for some ARM machines, which lacks the question below too
        return False
    try:
        # oneDNN reports support on every AVX-512 CPU, but without the instructions it is 4x slower than float32.
        is_emulated = torch.cpu._is_avx512_supported() and not torch.cpu._is_avx512_bf16_supported()
        return torch.ops.mkldnn._is_mkldnn_bf16_supported() and not is_emulated
    except (AttributeError, RuntimeError):  # these queries are private; fall back to the kernel's CPU flags
        flags = CPUINFO.read_text(errors="replace").split() if CPUINFO.exists() else []
        return not {"avx512_bf16", "amx_bf16", "bf16"}.isdisjoint(flags)


# Asked once, at import: a compiler takes it for the constant that it is.
_CPU_MULTIPLIES_BFLOAT16 = _has_instructions()


NewParameter = Callable[..., nn.Parameter]
"""Shape in an ordinary model → a parameter without values, behind an axis of workers where there are some."""


class Projection(nn.Module):
    """The matrix of x ↦ x Wᵀ, [m, n]; a product may take several at once."""

    def __init__(self, inputs: int, outputs: int, new: NewParameter) -> None:
        super().__init__()
        self.weight = new(outputs, inputs)


def linear(x: Tensor, weight: Tensor) -> Tensor:
    """x Wᵀ, in the precision of the surrounding autocast.

    Args:
        x: [..., n], or [N, ..., n].
        weight: [m, n], or [N, m, n].
    Returns:
        [..., m], or [N, ..., m].
    """
    if emulates_bfloat16(x.device):
        return _RoundedLinear.apply(x, weight)
    return _product(x, weight)


def _product(x: Tensor, weight: Tensor) -> Tensor:
    if weight.dim() == 2:
        return F.linear(x, weight)
    return torch.bmm(x.flatten(1, -2), weight.mT).unflatten(1, x.shape[1:-1])


def product_dtype(device: torch.device, parameters: torch.dtype) -> torch.dtype:
    """What the operands of a product are rounded to here: autocast's dtype, else that of the parameters."""
    if not torch.is_autocast_enabled(device.type) or parameters == torch.float64:
        return parameters
    dtype = torch.get_autocast_dtype(device.type)
    if dtype == torch.float16:
        raise ValueError(_VERY_NARROW)
    return dtype


def rounded(weight: Tensor) -> Tensor:
    """A weight as `linear` would round it, which takes one kernel for several in one tensor.

    In emulated bfloat16 it stays as it is: the gradients of weights are float32 there.
    """
    return weight if emulates_bfloat16(weight.device) else weight.to(product_dtype(weight.device, weight.dtype))


def emulates_bfloat16(device: torch.device) -> bool:
    """Whether autocast asks for bfloat16 products on a CPU that has no instructions for them."""
    return (
        device.type == "cpu"
        and torch.is_autocast_enabled("cpu")
        and torch.get_autocast_dtype("cpu") == torch.bfloat16
        and not cpu_multiplies_bfloat16()
    )


def cpu_multiplies_bfloat16() -> bool:
    """Whether this CPU has instructions for bfloat16 products (AVX-512 BF16, AMX, or their like elsewhere)."""
    return _CPU_MULTIPLIES_BFLOAT16


class _RoundedLinear(torch.autograd.Function):
    """A bfloat16 product by float32 kernels; keeps its input in bfloat16. Gradients of weights stay float32."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        narrow = x.bfloat16()
        ctx.save_for_backward(narrow, weight)
        ctx.input_dtype = x.dtype
        return _product(narrow.float(), weight.bfloat16().float()).bfloat16()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, Tensor | None]:
        refuse_second_derivative("a product in emulated bfloat16")
        narrow, weight = ctx.saved_tensors
        wide = grad.float()
        grad_x = grad_weight = None
        if ctx.needs_input_grad[0]:
            grad_x = _product(wide, weight.bfloat16().float().mT).to(ctx.input_dtype)
        if ctx.needs_input_grad[1]:
            rows = weight.dim() - 2  # the axes behind the workers, if any, are rows of one product
            grad_weight = wide.flatten(rows, -2).mT @ narrow.float().flatten(rows, -2)
        return grad_x, grad_weight


def refuse_second_derivative(what: str) -> None:
    """To be called in a hand-written backward that autograd must not differentiate again.

    Autograd walks backward with gradients enabled only when a graph of it is asked for. torch's own
    `once_differentiable` is not enough: its error is raised only where the second walk meets that node, and a walk to
    chosen inputs goes around it and leaves the term out.

    Raises:
        RuntimeError: a graph of the backward pass is asked for.
    """
    if torch.is_grad_enabled():
        raise RuntimeError(
            f"{what} has a first derivative only; for second derivatives build the model with attention=reference and "
            "loss=plain (runtime.attention, runtime.loss) and load the same weights"
        )
