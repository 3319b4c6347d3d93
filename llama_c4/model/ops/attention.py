"""Causal self-attention: fused kernels for training, an explicit form for derivatives of any order.

softmax(Q Kᵀ / sqrt(K) + causal mask) V for every head. The fused form is torch's scaled dot product attention, which
picks its kernel itself or is held to one; the reference form writes the four operations out and can be differentiated
twice. Both use the same weights.

Letters: T tokens, H heads, K head size.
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
from llama_c4.model.ops.flex_attention import attend_in_blocks, block_mask
from llama_c4.model.ops.linear import emulates_bfloat16
from llama_c4.runtime.compilation import compile_static


class CausalAttention(Protocol):
    """A form of attention."""

    def __call__(self, q: Tensor, k: Tensor, v: Tensor, visible: Any = None, /) -> Tensor:
        """(queries, keys, values) → outputs, all [..., H, T, K].

        `visible` says which keys a query sees, itself among them and none behind it, bool [..., 1, T, T] or [T, T];
        None is the whole past. With a mask there may be fewer queries, [..., H, Q, K], which has Q rows then. Only flex
        takes a BlockMask as well.
        """


BACKENDS = {
    "flash": SDPBackend.FLASH_ATTENTION,
    "cudnn": SDPBackend.CUDNN_ATTENTION,
    "efficient": SDPBackend.EFFICIENT_ATTENTION,
    "math": SDPBackend.MATH,
}
"""Kernels that `runtime.attention` can force."""
CHOICE_WITH_MASK = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]
"""What torch chooses from where there is a mask: cuDNN's gradients of queries are NaN then for some lengths."""


def build_attention(
    name: str, *, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool = False
) -> CausalAttention:
    """Choose the form of attention that `runtime.attention` names.

    A forced kernel is for training, with products in one precision. Measurements compute in full precision too, which
    the kernels of CUDA for bfloat16 lack, and text is written with fewer queries than keys: torch chooses then.

    Args:
        name: auto, reference, flex, or one of BACKENDS.
        dtype: Of its products.
        head_size: K.
        masked: Whether it will be called with masks, which not every kernel takes.
    Raises:
        ConfigError: the forced kernel cannot run forward and backward here; found by a call on a few tokens.
    """
    if name == "reference":
        return reference_attention
    if name == "auto":
        return fused_attention
    if name == "flex":
        compiled = compile_static(_causal_in_blocks)
        _probe(compiled, name, device=device, dtype=dtype, head_size=head_size, masked=masked)
        return flexible_attention
    backend = BACKENDS[name]

    def forced_attention(q: Tensor, k: Tensor, v: Tensor, visible: Tensor | None = None, /) -> Tensor:
        if q.dtype != dtype or q.shape[-2] != k.shape[-2]:
            return fused_attention(q, k, v, visible)
        with sdpa_kernel(backend):
            return _fused(q, k, v, visible)

    _probe(forced_attention, name, device=device, dtype=dtype, head_size=head_size, masked=masked)
    return forced_attention


def fused_attention(q: Tensor, k: Tensor, v: Tensor, visible: Tensor | None = None, /) -> Tensor:
    """torch's scaled dot product attention, causal or with a mask, by the kernel that torch chooses."""
    if visible is None:
        return _fused(q, k, v, None)
    with sdpa_kernel(CHOICE_WITH_MASK):
        return _fused(q, k, v, visible)


def flexible_attention(q: Tensor, k: Tensor, v: Tensor, visible: Tensor | BlockMask | None = None, /) -> Tensor:
    """FlexAttention for a block mask, which a compiled model makes; else as `fused_attention`."""
    if isinstance(visible, BlockMask):
        return attend_in_blocks(q, k, v, visible)
    return fused_attention(q, k, v, visible)


def _causal_in_blocks(q: Tensor, k: Tensor, v: Tensor, visible: Tensor | None = None, /) -> Tensor:
    return attend_in_blocks(q, k, v, block_mask(torch.zeros(q.shape[-2], dtype=torch.int64, device=q.device)))


def _fused(q: Tensor, k: Tensor, v: Tensor, visible: Tensor | None) -> Tensor:
    """Its kernels know one leading axis, so workers are folded into the batch: a batch row attends to itself alone."""
    if q.dim() == 3:
        return _fused(q.unsqueeze(0), k.unsqueeze(0), v.unsqueeze(0), visible).squeeze(0)
    leading = q.shape[:-3]
    if len(leading) > 1:
        if visible is not None and visible.dim() > 4:
            visible = visible.flatten(0, -4)
        return _fused(q.flatten(0, -4), k.flatten(0, -4), v.flatten(0, -4), visible).unflatten(0, leading)
    if emulates_bfloat16(q.device):  # operands are rounded already; its bfloat16 kernel is slow here
        with torch.autocast("cpu", enabled=False):
            return _torch_attention(q.float(), k.float(), v.float(), visible)
    return _torch_attention(q, k, v, visible)


def _torch_attention(q: Tensor, k: Tensor, v: Tensor, visible: Tensor | None) -> Tensor:
    return F.scaled_dot_product_attention(q, k, v, attn_mask=visible, is_causal=visible is None)


def reference_attention(q: Tensor, k: Tensor, v: Tensor, visible: Tensor | None = None, /) -> Tensor:
    """The definition in float32, or float64 for float64 operands, outside autocast; twice differentiable."""
    with torch.autocast(q.device.type, enabled=False):
        wide = torch.float64 if q.dtype == torch.float64 else torch.float32
        q, k, v = q.to(wide), k.to(wide), v.to(wide)
        scores = q @ k.mT / math.sqrt(q.shape[-1])  # [..., H, T, T]
        if visible is None:
            visible = torch.ones(scores.shape[-2:], dtype=torch.bool, device=q.device).tril()
        return scores.masked_fill(~visible, -math.inf).softmax(dim=-1) @ v


def _probe(
    attend: CausalAttention, name: str, *, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool
) -> None:
    if device.type == "meta":
        return
    length = 128
    q, k, v = (torch.zeros(1, 1, length, head_size, device=device, dtype=dtype, requires_grad=True) for _ in range(3))
    visible = torch.ones(length, length, dtype=torch.bool, device=device).tril() if masked else None
    try:
        with torch.enable_grad():  # whoever builds the model, and where
            attend(q, k, v, visible).sum().backward()
    except RuntimeError as error:
        reason = str(error).strip().splitlines()[0]
        precision = str(dtype).removeprefix("torch.")
        raise ConfigError(
            f"runtime.attention={name} cannot run on {device.type} in {precision} with heads of {head_size} "
            f"({reason}); set runtime.attention=auto"
        ) from error
