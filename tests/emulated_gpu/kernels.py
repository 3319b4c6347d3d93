"""CPU implementations of the operators that have only a CUDA kernel, or whose CPU kernel differs.

Each takes the operator's arguments and returns its leading outputs. Attention tensors are [B, H, T, K].
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

aten = torch.ops.aten


def _expand_heads(x: Tensor, q: Tensor) -> Tensor:
    return x.float().repeat_interleave(q.shape[1] // x.shape[1], 1)


def _compute_probabilities(q: Tensor, k: Tensor, bias: Tensor | None, is_causal: bool, scale: float) -> Tensor:
    scores = q.float() @ _expand_heads(k, q).mT * scale
    if bias is not None:
        scores = scores + bias
    if is_causal:
        scores = scores.masked_fill(torch.ones(scores.shape[-2:], dtype=torch.bool).triu(1), -math.inf)
    return scores.softmax(-1)


def _attend(q, k, v, bias, dropout, is_causal, scale) -> Tensor:
    assert dropout == 0, "attention dropout is not emulated"
    scale = q.shape[-1] ** -0.5 if scale is None else scale
    return _compute_probabilities(q, k, bias, is_causal, scale) @ _expand_heads(v, q)


def _attend_backward(grad, q, k, v, bias, is_causal, scale) -> tuple[Tensor, Tensor, Tensor]:
    scale, grad = q.shape[-1] ** -0.5 if scale is None else scale, grad.float()
    probabilities = _compute_probabilities(q, k, bias, is_causal, scale)
    weighted = probabilities * (grad @ _expand_heads(v, q).mT)
    grad_scores = (weighted - probabilities * weighted.sum(-1, keepdim=True)) * scale
    grad_k, grad_v = (
        x.unflatten(1, (k.shape[1], -1)).sum(2) for x in (grad_scores.mT @ q.float(), probabilities.mT @ grad)
    )
    return grad_scores @ _expand_heads(k, q), grad_k, grad_v


def _flash_attention(q, k, v, dropout=0.0, is_causal=False, return_debug_mask=False, *, scale=None):
    return _attend(q, k, v, None, dropout, is_causal, scale)


def _flash_attention_backward(grad, q, k, v, out, lse, cum_q, cum_k, max_q, max_k, dropout, is_causal, *_, scale=None):
    return _attend_backward(grad, q, k, v, None, is_causal, scale)


def _efficient_attention(q, k, v, bias, needs_lse, dropout=0.0, is_causal=False, *, scale=None):
    return _attend(q, k, v, bias, dropout, is_causal, scale)


def _efficient_attention_backward(
    grad, q, k, v, bias, out, lse, seed, offset, dropout, needs_grad, is_causal=False, *, scale=None
):
    assert not needs_grad[3], "the gradient of an attention bias is not emulated"
    return _attend_backward(grad, q, k, v, bias, is_causal, scale)


def _fused_adamw(*tensors, lr, found_inf=None, **options) -> None:
    """Accept a tensor as the rate, and skip the step if `found_inf` is 1, as the CUDA kernel does."""
    if found_inf is None or float(found_inf) != 1:
        aten._fused_adamw_.default(*tensors, lr=float(lr), **options)


def _widen(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))


def _rms_norm(x, shape, weight, eps) -> tuple[Tensor, Tensor]:
    assert len(shape) == 1, "RMSNorm over several dimensions is not emulated"
    x = _widen(x)
    inverse_rms = (x.square().mean(-1, keepdim=True) + (torch.finfo(x.dtype).eps if eps is None else eps)).rsqrt()
    return x * inverse_rms * (1 if weight is None else weight), inverse_rms


def _rms_norm_backward(grad, x, shape, inverse_rms, weight, needs_grad) -> tuple[Tensor, Tensor]:
    normalized, scaled = x * inverse_rms, _widen(grad) * (1 if weight is None else weight)
    grad_x = inverse_rms * (scaled - normalized * (scaled * normalized).mean(-1, keepdim=True))
    return grad_x, (grad * normalized).reshape(-1, *shape).sum(0)


def _mm(a, b, dtype) -> Tensor:
    return a.to(dtype) @ b.to(dtype)


def _addmm_out(addend, a, b, dtype, *, out, **factors) -> Tensor:
    return torch.addmm(addend, a.to(dtype), b.to(dtype), out=out, **factors)


def _round_to_tf32(x: Tensor) -> Tensor:
    """Round away the last 13 of the 23 mantissa bits."""
    return ((x.view(torch.int32) + 0x1000) & ~0x1FFF).view(torch.float32)


def _multiply(operator, *operands: Tensor, **options) -> Tensor:
    *addends, a, b = operands
    if a.dtype == torch.float32 and torch.backends.cuda.matmul.fp32_precision == "tf32":
        a, b = _round_to_tf32(a), _round_to_tf32(b)
    return operator(*addends, a, b, **options)


MATMULS = (aten.mm, aten.bmm, aten.addmm, aten.baddbmm)
HOST_KERNELS: dict[Any, Callable[..., Any]] = {
    **{matmul.default: partial(_multiply, matmul.default) for matmul in MATMULS},
    **{matmul.out: partial(_multiply, matmul.out) for matmul in MATMULS},
    aten._scaled_dot_product_flash_attention.default: _flash_attention,
    aten._scaled_dot_product_flash_attention_backward.default: _flash_attention_backward,
    aten._scaled_dot_product_efficient_attention.default: _efficient_attention,
    aten._scaled_dot_product_efficient_attention_backward.default: _efficient_attention_backward,
    aten._fused_adamw_.default: _fused_adamw,
    aten._fused_adamw_.tensor_lr: _fused_adamw,
    aten._fused_rms_norm.default: _rms_norm,
    aten._fused_rms_norm_backward.default: _rms_norm_backward,
    aten.mm.dtype: _mm,
    aten.addmm.dtype_out: _addmm_out,
}
