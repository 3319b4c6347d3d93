"""Linear projections with mixed precision (autocast) and an optional worker axis.

Under bfloat16 autocast, a matmul rounds both inputs to bfloat16, accumulates in float32 and rounds the result to
bfloat16. On CPUs without bfloat16 instructions, torch's fallback is 4 to 70 times slower than float32. This module
therefore emulates bfloat16 there: it rounds the inputs, multiplies them in float32 and rounds the result. The emulation
does not round weight gradients, nor the logits and their gradient in the chunked loss.

On CPUs where it is faster, float32 matmuls run in oneDNN; see `runtime.hardware.matmul`.

If a weight has a worker axis, [N, m, n], a batched matmul applies worker i's matrix to x[i].

Notation: N workers, n input features, m output features.
"""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn, overrides
from torch.autograd import forward_ad

from llama_c4.model.ops.higher_order import reject_double_backward
from llama_c4.runtime.hardware.matmul import (
    cpu_supports_bfloat16,
    select_matmul_library,
    uses_onednn,
    uses_onednn_operator,
)
from llama_c4.runtime.torch_internals import SkipIfMissing

_FLOAT16_ERROR = "float16 is not supported, because it needs loss scaling. Use bfloat16 or float32."


def linear(x: Tensor, weight: Tensor) -> Tensor:
    """Compute x Wᵀ, respecting autocast.

    Args:
        x: [..., n], or [N, ..., n].
        weight: [m, n], or [N, m, n].

    Returns:
        [..., m], or [N, ..., m].
    """
    if emulates_bfloat16(x.device) and not is_transformed():
        return _EmulatedBFloat16Linear.apply(x, weight)
    if uses_onednn(x, weight) and not (torch.is_autocast_enabled("cpu") or is_intercepted(x, weight)):
        return _OneDNNLinear.apply(x, weight)
    return _matmul(x, weight)


class WorkerLinear(nn.Linear):
    """Applies worker i's matrix to x[i]."""

    def forward(self, x: Tensor) -> Tensor:
        return linear(x, self.weight)


def _matmul(x: Tensor, weight: Tensor) -> Tensor:
    if weight.dim() == 2:
        return F.linear(x, weight)
    rows = x.flatten(1, -2)  # [N, rows, n]
    product = torch.bmm(rows, weight.mT)  # [N, rows, m]
    return product.unflatten(1, x.shape[1:-1])


def get_matmul_dtype(device: torch.device, parameter_dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of matmul inputs: the autocast dtype if autocast applies, else the parameter dtype."""
    if not torch.is_autocast_enabled(device.type) or parameter_dtype == torch.float64:
        return parameter_dtype
    dtype = torch.get_autocast_dtype(device.type)
    if dtype == torch.float16:
        raise ValueError(_FLOAT16_ERROR)
    return dtype


def is_transformed() -> bool:
    """Check whether a `torch.func` transform or forward-mode differentiation is active, or torch cannot tell."""
    with SkipIfMissing():
        return torch._C._are_functorch_transforms_active() or forward_ad._current_level >= 0
    return True


def is_intercepted(*tensors: Tensor) -> bool:
    """Check whether operations on these tensors are transformed, traced or observed, or torch cannot tell.

    Kernels that work in place or call oneDNN must then give way to standard operations. Examples are `vmap`, batched
    gradients, tensor subclasses, FLOP counters and selective activation checkpointing.
    """
    with SkipIfMissing():
        if is_transformed() or torch.jit.is_tracing() or torch._C._len_torch_dispatch_stack() > 0:
            return True
        for mode in overrides._get_current_function_mode_stack():
            if type(mode).__name__ != "DeviceContext":  # `with torch.device(...)` only sets the default device
                return True
        for x in tensors:
            is_subclass = type(x) not in (Tensor, nn.Parameter)
            if is_subclass or torch._C._functorch.is_legacy_batchedtensor(x):
                return True
        return False
    return True


def emulates_bfloat16(device: torch.device) -> bool:
    """Check whether bfloat16 autocast is active on a CPU without bfloat16 instructions."""
    return (
        device.type == "cpu"
        and torch.is_autocast_enabled("cpu")
        and torch.get_autocast_dtype("cpu") == torch.bfloat16
        and not cpu_supports_bfloat16()
    )


class _OneDNNLinear(torch.autograd.Function):
    """A float32 matmul that also uses oneDNN in backward. Differentiable any number of times."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        return _onednn_matmul(x, weight).detach()  # autograd forbids in-place changes of a view that is returned here

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, Tensor | None]:
        x, weight = ctx.saved_tensors
        grad_x = grad_weight = None
        with torch.autocast("cpu", enabled=False), select_matmul_library(x):
            if ctx.needs_input_grad[0]:
                grad_x = _onednn_matmul(grad, weight.mT)
            if ctx.needs_input_grad[1]:
                grad_weight = _compute_weight_gradient(grad, x, weight)
        return grad_x, grad_weight


def _onednn_matmul(x: Tensor, weight: Tensor) -> Tensor:
    if uses_onednn_operator(x, weight) and not (torch.is_grad_enabled() or is_intercepted(x)):  # it has no derivative
        # The last four arguments select no bias and no fused activation.
        product: Tensor = torch.ops.mkldnn._linear_pointwise(x, weight, None, "none", [], "")
        return product
    with select_matmul_library(x):
        return _matmul(x, weight)


def _compute_weight_gradient(grad: Tensor, x: Tensor, weight: Tensor) -> Tensor:
    worker_shape = weight.shape[:-2]  # (N,) or ()
    grad_rows = grad.reshape(*worker_shape, -1, grad.shape[-1])  # [..., rows, m]
    input_rows = x.reshape(*worker_shape, -1, x.shape[-1])  # [..., rows, n]
    return grad_rows.mT @ input_rows


class _EmulatedBFloat16Linear(torch.autograd.Function):
    """Emulates a bfloat16 matmul with float32 kernels. Saves its input in bfloat16; weight gradients are float32."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        x_bf16 = x.bfloat16()
        ctx.save_for_backward(x_bf16, weight)
        ctx.input_dtype = x.dtype
        with torch.autocast("cpu", enabled=False):  # autocast would cast the operands back to bfloat16
            return _matmul(x_bf16.float(), weight.bfloat16().float()).bfloat16()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, Tensor | None]:
        reject_double_backward("the emulated bfloat16 matmul")
        x_bf16, weight = ctx.saved_tensors
        grad_fp32 = grad.float()
        grad_x = grad_weight = None
        with torch.autocast("cpu", enabled=False):
            if ctx.needs_input_grad[0]:
                grad_x = _matmul(grad_fp32, weight.bfloat16().float().mT).to(ctx.input_dtype)
            if ctx.needs_input_grad[1]:
                grad_weight = _compute_weight_gradient(grad_fp32, x_bf16.float(), weight)
        return grad_x, grad_weight
