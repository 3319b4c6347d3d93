"""Causal attention with closed-form backward and double backward.

With s = 1/sqrt(K), P = softmax(s q k' + mask), output o = P v, output gradient g and G = g v', the backward pass is

    D = P · (G - rowsum(P · G)),   dq = s D k,   dk = s D'q,   dv = P'g.

The double backward maps the cotangents (incoming gradients) a, b, e of (dq, dk, dv) to the gradients of (g, q, k, v):

    X = s (a k' + q b'),   Y = P · (X - n),   n = rowsum(P · X),
    Z = X · (G - rowsum(P · G)) - n G + g e',   S = P · (Z - rowsum(P · Z)),

    grad_g = Y v + P e,   grad_q = s (D b + S k),   grad_k = s (D'a + S'q),   grad_v = Y'g.

Queries are processed in slices, and each slice reads only the keys up to its last position. This skips part of the
masked half of the score matrix and keeps temporaries in cache.

Notation: H heads, T sequence length, K head size; ' is the transpose and · the element-wise product.
"""

import math
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from llama_c4.model.ops.attention import repeat_kv_heads
from llama_c4.model.ops.higher_order import reject_double_backward

QUERIES_PER_SLICE = {"cpu": 128, "cuda": 4096}
"""Query positions per slice, by device type."""


def double_backward_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None = None, /) -> Tensor:
    """Compute `reference_attention` on [..., H, T, K] tensors. Differentiable exactly twice."""
    k, v = repeat_kv_heads(q, k, v)
    # The inputs are transposed views of [..., T, H, K], which every matmul would otherwise copy.
    return _Attention.apply(q.contiguous(), k.contiguous(), v.contiguous(), mask)


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
        output = v.new_empty(*q.shape[:-1], v.shape[-1])
        probabilities = []
        for rows, keys in _iter_slices(q, k):
            p = _attention_probabilities(q[..., rows, :], k[..., keys, :], mask, rows, keys)  # [..., H, rows, keys]
            output[..., rows, :] = p @ v[..., keys, :]
            probabilities.append(p)
        ctx.save_for_backward(q, k, v, *probabilities)
        ctx.save_for_forward(q, k, v, *probabilities)
        return output

    @staticmethod
    def jvp(ctx: Any, q_tangent: Tensor, k_tangent: Tensor, v_tangent: Tensor, _: None) -> Tensor:
        q, k, v, *probabilities = ctx.saved_tensors
        scale = 1 / math.sqrt(q.shape[-1])
        output_tangent = v.new_empty(*q.shape[:-1], v.shape[-1])
        for (rows, keys), p in zip(_iter_slices(q, k), probabilities, strict=True):
            scores = q_tangent[..., rows, :] @ k[..., keys, :].mT + q[..., rows, :] @ k_tangent[..., keys, :].mT
            p_tangent = _softmax_backward(p, scores.mul_(scale))
            output_tangent[..., rows, :] = p_tangent @ v[..., keys, :] + p @ v_tangent[..., keys, :]
        return output_tangent

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        dq, dk, dv = _AttentionBackward.apply(grad.contiguous(), *ctx.saved_tensors)
        return dq, dk, dv, None


class _AttentionBackward(torch.autograd.Function):
    """The backward pass as a differentiable function. The variables follow the formulas in the module docstring."""

    @staticmethod
    def forward(ctx: Any, grad: Tensor, q: Tensor, k: Tensor, v: Tensor, *probabilities: Tensor) -> tuple[Tensor, ...]:
        ctx.save_for_backward(grad, q, k, v, *probabilities)
        scale = 1 / math.sqrt(q.shape[-1])
        dq = torch.empty_like(q)
        dk = torch.zeros_like(k)
        dv = torch.zeros_like(v)
        for (rows, keys), p in zip(_iter_slices(q, k), probabilities, strict=True):
            g = grad[..., rows, :]
            d = _softmax_backward(p, g @ v[..., keys, :].mT)
            dq[..., rows, :] = d @ k[..., keys, :]
            dk[..., keys, :] += d.mT @ q[..., rows, :]
            dv[..., keys, :] += p.mT @ g
        return dq.mul_(scale), dk.mul_(scale), dv

    @staticmethod
    def backward(ctx: Any, grad_dq: Tensor, grad_dk: Tensor, grad_dv: Tensor) -> tuple[Tensor | None, ...]:
        reject_double_backward("the second derivative of attention")
        grad, q, k, v, *probabilities = ctx.saved_tensors
        scale = 1 / math.sqrt(q.shape[-1])
        grad_g = torch.empty_like(grad)
        grad_q = torch.empty_like(q)
        grad_k = torch.zeros_like(k)
        grad_v = torch.zeros_like(v)

        # The formulas use a and b only times the scale, so it is applied once here.
        a_all = (grad_dq * scale).contiguous()
        b_all = (grad_dk * scale).contiguous()
        e_all = grad_dv.contiguous()

        for (rows, keys), p in zip(_iter_slices(q, k), probabilities, strict=True):
            # This slice's queries, each [..., H, rows, K], and the keys that they see, each [..., H, keys, K].
            g = grad[..., rows, :]
            q_slice = q[..., rows, :]
            a = a_all[..., rows, :]
            k_slice = k[..., keys, :]
            v_slice = v[..., keys, :]
            b = b_all[..., keys, :]
            e = e_all[..., keys, :]

            # The matrices [..., H, rows, keys]. Y, D and S overwrite their inputs.
            gv = g @ v_slice.mT  # G
            centred = gv - (p * gv).sum(dim=-1, keepdim=True)  # G - rowsum(P · G)
            x = (a @ k_slice.mT).add_(q_slice @ b.mT)
            n = (p * x).sum(dim=-1, keepdim=True)
            z = (x * centred).add_(g @ e.mT).addcmul_(gv, n, value=-1)
            y = x.sub_(n).mul_(p)
            d = centred.mul_(p)
            s = _softmax_backward(p, z)

            grad_g[..., rows, :] = (y @ v_slice).add_(p @ e)
            grad_q[..., rows, :] = (s @ k_slice).mul_(scale).add_(d @ b)
            grad_k[..., keys, :] += (s.mT @ q_slice).mul_(scale).add_(d.mT @ a)
            grad_v[..., keys, :] += y.mT @ g
        return grad_g, grad_q, grad_k, grad_v, *(None for _ in probabilities)


def _iter_slices(q: Tensor, k: Tensor) -> Iterator[tuple[slice, slice]]:
    """Yield (query slice, slice of the keys it may attend to). Queries align with the last key positions."""
    length = q.shape[-2]
    num_earlier_keys = k.shape[-2] - length
    size = QUERIES_PER_SLICE[q.device.type]
    for start in range(0, length, size):
        end = min(start + size, length)
        yield slice(start, end), slice(0, num_earlier_keys + end)


def _attention_probabilities(q: Tensor, k: Tensor, mask: Tensor | None, rows: slice, keys: slice) -> Tensor:
    """Compute the attention probabilities P of one slice."""
    scores = (q @ k.mT).mul_(1 / math.sqrt(q.shape[-1]))
    if mask is None:
        masked = torch.ones(scores.shape[-2:], dtype=torch.bool, device=q.device).triu_(1 + rows.start)
    else:
        masked = ~mask[..., rows, keys]
    return torch.softmax(scores.masked_fill_(masked, -math.inf), dim=-1)


def _softmax_backward(p: Tensor, grad: Tensor) -> Tensor:
    """Compute P · (grad - rowsum(P · grad)), overwriting `grad`."""
    row_sums = (p * grad).sum(dim=-1, keepdim=True)
    return grad.sub_(row_sums).mul_(p)
