"""Causal self-attention: fused kernels for training, and a reference implementation for higher-order derivatives.

All implementations compute softmax(q kᵀ / sqrt(K) + mask) v per head. The fused implementation is torch's
scaled_dot_product_attention (SDPA), with a kernel that torch chooses or that the user selects. The reference
implementation uses basic tensor operations and can be differentiated any number of times. SDPA has neither second
derivatives nor full support for `torch.func`, so the fused implementation switches to the reference for those.

Notation: T sequence length, H query heads, G key and value heads, K head size.
"""

from __future__ import annotations

import math
from typing import Any, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.attention.flex_attention import BlockMask

from llama_c4.config.errors import ConfigError
from llama_c4.model.hooks import is_transformed
from llama_c4.model.ops.flex_attention import build_block_mask, run_flex_attention
from llama_c4.model.ops.higher_order import recompute_gradients
from llama_c4.model.ops.linear import emulates_bfloat16
from llama_c4.runtime.compilation import compile_static


class CausalAttention(Protocol):
    """An attention implementation."""

    def __call__(self, q: Tensor, k: Tensor, v: Tensor, mask: Any = None, /) -> Tensor:
        """Compute attention. Queries and the output are [..., H, T, K], and keys and values are [..., G, T, K].

        G divides H, and query head h reads key and value head h // (H/G): grouped-query attention (GQA) if G < H.

        `mask` is True where a query may attend to a key, bool [..., 1, T, T] or [T, T]. It must be causal and include
        the diagonal; None means plain causal attention. With a mask there may be Q < T queries, and the mask then has Q
        rows. Only the flex implementation also accepts a BlockMask.
        """


BACKENDS = {
    "flash": SDPBackend.FLASH_ATTENTION,
    "cudnn": SDPBackend.CUDNN_ATTENTION,
    "efficient": SDPBackend.EFFICIENT_ATTENTION,
    "math": SDPBackend.MATH,
}
"""SDPA kernels that `runtime.attention` can select explicitly."""
BACKENDS_WITHOUT_CUDNN = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]
"""SDPA kernels for masks and for inputs whose shape keeps changing, as in task scoring and generation.

With a mask, cuDNN's query gradients are NaN for some sequence lengths. It also builds a plan for every new shape.
"""


def build_attention(
    name: str, *, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool = False
) -> CausalAttention:
    """Return the attention implementation named by `runtime.attention`.

    An explicitly selected SDPA kernel is used only for inputs of `dtype` with as many queries as keys, as in training.
    For other inputs, torch chooses the kernel. Such inputs come from measurements in full precision, which CUDA's
    bfloat16 kernels do not support, and from generation, which has fewer queries than keys.

    Args:
        name: auto, reference, flex, or a key of `BACKENDS`.
        dtype: Matmul dtype during training.
        head_size: Used only to test an explicitly selected kernel.
        masked: True if attention will be called with a mask, which some kernels do not support.

    Raises:
        ConfigError: The selected kernel fails a forward and backward pass on a small input.
    """
    if name == "reference":
        return reference_attention
    if name == "auto":
        return fused_attention
    if name == "flex":
        compiled = compile_static(_causal_flex_attention)
        _check_kernel(compiled, name, device=device, dtype=dtype, head_size=head_size, masked=masked)
        return flex_or_fused_attention
    backend = BACKENDS[name]

    def forced_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
        if q.dtype != dtype or q.shape[-2] != k.shape[-2]:
            return fused_attention(q, k, v, mask)
        if backend == SDPBackend.EFFICIENT_ATTENTION:  # this kernel does not support GQA
            k, v = repeat_kv_heads(q, k, v)
        with sdpa_kernel(backend):
            return _batched_sdpa(q, k, v, mask)

    _check_kernel(forced_attention, name, device=device, dtype=dtype, head_size=head_size, masked=masked)
    return forced_attention


def is_builtin_attention(function: object) -> bool:
    """Check whether a function is one of the interchangeable implementations that `build_attention` returns."""
    return getattr(function, "__globals__", None) is globals()


def fused_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
    """Run SDPA, causal or masked, with the kernel that torch chooses."""
    if mask is None:
        return _batched_sdpa(q, k, v, None)
    with sdpa_kernel(BACKENDS_WITHOUT_CUDNN):
        return _batched_sdpa(q, k, v, mask)


def flex_or_fused_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | BlockMask | None = None, /) -> Tensor:
    """Run FlexAttention if given a BlockMask, which only compiled models create. Otherwise run `fused_attention`."""
    if isinstance(mask, BlockMask):
        return run_flex_attention(q, k, v, mask)
    return fused_attention(q, k, v, mask)


def _causal_flex_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
    return run_flex_attention(q, k, v, build_block_mask(torch.zeros(q.shape[-2], dtype=torch.int64, device=q.device)))


def _batched_sdpa(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
    """Run SDPA after flattening all leading dimensions into its single batch dimension."""
    if q.dim() == 3:
        return _batched_sdpa(q.unsqueeze(0), k.unsqueeze(0), v.unsqueeze(0), mask).squeeze(0)
    leading = q.shape[:-3]
    if len(leading) > 1:
        if mask is not None and mask.dim() > 4:
            mask = mask.flatten(0, -4)
        return _batched_sdpa(q.flatten(0, -4), k.flatten(0, -4), v.flatten(0, -4), mask).unflatten(0, leading)
    if emulates_bfloat16(q.device):  # the bfloat16 kernel is slow on this CPU, so run the float32 kernel
        with torch.autocast("cpu", enabled=False):
            return _sdpa(q.float(), k.float(), v.float(), mask)
    return _sdpa(q, k, v, mask)


def _sdpa(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
    is_eager = not torch.compiler.is_compiling()
    if is_eager and is_transformed():
        return reference_attention(q, k, v, mask)
    # On GPU, only the half-precision kernels without a mask support GQA. For other inputs, torch would fall back to the
    # math kernel, which materializes the scores.
    if q.device.type != "cpu" and (mask is not None or q.dtype.itemsize > 2):
        k, v = repeat_kv_heads(q, k, v)
    is_grouped = k.shape[-3] != q.shape[-3]
    output = F.scaled_dot_product_attention(q, k, v, attn_mask=mask, is_causal=mask is None, enable_gqa=is_grouped)
    return _DifferentiableBackward.apply(output, q, k, v, mask) if is_eager and output.requires_grad else output


class _DifferentiableBackward(torch.autograd.Function):
    """Identity on SDPA's output. Under `create_graph=True`, backward bypasses SDPA and uses `reference_attention`."""

    @staticmethod
    def forward(ctx: Any, output: Tensor, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
        ctx.save_for_backward(q, k, v)  # SDPA saves the same tensors
        ctx.mask = mask
        return output.detach()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        if not torch.is_grad_enabled():
            return grad, None, None, None, None

        def reference(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
            return reference_attention(q, k, v, ctx.mask)

        return None, *recompute_gradients(reference, ctx.saved_tensors, grad), None


def repeat_kv_heads(q: Tensor, k: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
    """Give each query head its own copy of its keys and values: [..., G, T, K] → [..., H, T, K]."""
    if q.dim() < 3 or k.shape[-3] == q.shape[-3]:
        return k, v
    repeats = q.shape[-3] // k.shape[-3]
    return k.repeat_interleave(repeats, dim=-3), v.repeat_interleave(repeats, dim=-3)


def reference_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
    """Compute attention with basic operations, without autocast, in float32 (float64 for float64 inputs)."""
    with torch.autocast(q.device.type, enabled=False):
        compute_dtype = torch.float64 if q.dtype == torch.float64 else torch.float32
        q, (k, v) = q.to(compute_dtype), repeat_kv_heads(q, k.to(compute_dtype), v.to(compute_dtype))
        scores = q @ k.mT / math.sqrt(q.shape[-1])  # [..., H, T, T]
        if mask is None:
            mask = torch.ones(scores.shape[-2:], dtype=torch.bool, device=q.device).tril()
        return scores.masked_fill(~mask, -math.inf).softmax(dim=-1) @ v


def _check_kernel(
    attend: CausalAttention, name: str, *, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool
) -> None:
    """Raise ConfigError if a forward and backward pass of `attend` fails on a small input."""
    if device.type == "meta":
        return
    length = 128
    q, k, v = (torch.zeros(1, 1, length, head_size, device=device, dtype=dtype, requires_grad=True) for _ in range(3))
    mask = torch.ones(length, length, dtype=torch.bool, device=device).tril() if masked else None
    try:
        with torch.enable_grad():  # the model may be built under no_grad
            attend(q, k, v, mask).sum().backward()
    except RuntimeError as error:
        reason = str(error).strip().splitlines()[0]
        precision = str(dtype).removeprefix("torch.")
        raise ConfigError(
            f"runtime.attention={name}: cannot run on {device.type} in {precision} with head size {head_size} "
            f"({reason}). Set runtime.attention=auto."
        ) from error
