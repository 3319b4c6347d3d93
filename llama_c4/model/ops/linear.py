"""Linear projections with mixed precision (autocast) and an optional worker axis.

Under bfloat16 autocast, a matmul rounds both inputs to bfloat16, accumulates in float32 and rounds the result to
bfloat16. On CPUs without bfloat16 instructions, torch's fallback is 4 to 70 times slower than float32. This module
therefore emulates bfloat16 there: it rounds the inputs, multiplies them in float32 and rounds the result. The emulation
does not round weight gradients, nor the logits and their gradient in the chunked loss.

If a weight has a worker axis, [N, m, n], a batched matmul applies worker i's matrix to x[i].

Notation: N workers, n input features, m output features.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd import forward_ad

from llama_c4.model.ops.higher_order import reject_double_backward
from llama_c4.runtime.torch_internals import SkipIfMissing

CPUINFO = Path("/proc/cpuinfo")
_FLOAT16_ERROR = "float16 is not supported, because it needs loss scaling. Use bfloat16 or float32."


def _detect_native_bfloat16() -> bool:
    if not torch.backends.mkldnn.is_available():  # some ARM builds, which also lack the query below
        return False
    try:
        # oneDNN reports support on every AVX-512 CPU, but without the instructions it is 4x slower than float32.
        is_emulated = torch.cpu._is_avx512_supported() and not torch.cpu._is_avx512_bf16_supported()
        return torch.ops.mkldnn._is_mkldnn_bf16_supported() and not is_emulated
    except (AttributeError, RuntimeError):  # these queries are private; fall back to /proc/cpuinfo
        flags = CPUINFO.read_text(errors="replace").split() if CPUINFO.exists() else []
        return not {"avx512_bf16", "amx_bf16", "bf16"}.isdisjoint(flags)


# Evaluated once at import, so that torch.compile treats it as a constant.
_CPU_MULTIPLIES_BFLOAT16 = _detect_native_bfloat16()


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
    return _matmul(x, weight)


class WorkerLinear(nn.Linear):
    """Applies worker i's matrix to x[i]."""

    def forward(self, x: Tensor) -> Tensor:
        return linear(x, self.weight)


def _matmul(x: Tensor, weight: Tensor) -> Tensor:
    if weight.dim() == 2:
        return F.linear(x, weight)
    return torch.bmm(x.flatten(1, -2), weight.mT).unflatten(1, x.shape[1:-1])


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


def emulates_bfloat16(device: torch.device) -> bool:
    """Check whether bfloat16 autocast is active on a CPU without bfloat16 instructions."""
    return (
        device.type == "cpu"
        and torch.is_autocast_enabled("cpu")
        and torch.get_autocast_dtype("cpu") == torch.bfloat16
        and not cpu_supports_bfloat16()
    )


def cpu_supports_bfloat16() -> bool:
    """Check whether this CPU has bfloat16 matmul instructions (AVX-512 BF16, AMX or an equivalent)."""
    return _CPU_MULTIPLIES_BFLOAT16


class _EmulatedBFloat16Linear(torch.autograd.Function):
    """Emulates a bfloat16 matmul with float32 kernels. Saves its input in bfloat16; weight gradients are float32."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        x_bf16 = x.bfloat16()
        ctx.save_for_backward(x_bf16, weight)
        ctx.input_dtype = x.dtype
        return _matmul(x_bf16.float(), weight.bfloat16().float()).bfloat16()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, Tensor | None]:
        reject_double_backward("the emulated bfloat16 matmul")
        x_bf16, weight = ctx.saved_tensors
        grad_fp32 = grad.float()
        grad_x = grad_weight = None
        if ctx.needs_input_grad[0]:
            grad_x = _matmul(grad_fp32, weight.bfloat16().float().mT).to(ctx.input_dtype)
        if ctx.needs_input_grad[1]:
            row_dim = weight.dim() - 2  # flatten all batch dimensions after the worker axis, if any
            grad_weight = grad_fp32.flatten(row_dim, -2).mT @ x_bf16.float().flatten(row_dim, -2)
        return grad_x, grad_weight
