"""Causal attention with both derivatives in closed form.

With s = 1/sqrt(K), P = softmax(s q k' + mask) and o = P v, the gradient g of o gives, with G = g v',

    D = P · (G - rowsum(P · G)),   dq = s D k,   dk = s D'q,   dv = P'g.

Changes a, b, e of (dq, dk, dv) are carried back to (g, q, k, v) by

    X = s (a k' + q b'),   Y = P · (X - n),   n = rowsum(P · X),
    Z = X · (G - rowsum(P · G)) - n G + g e',   S = P · (Z - rowsum(P · Z)),

    g: Y v + P e,   q: s (D b + S k),   k: s (D'a + S'q),   v: Y'g.

Queries are taken in slices, each with the keys up to its last position: less than the full square, and temporaries that
stay in the cache.

Letters: H heads, T tokens, K head size.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from llama_c4.model.ops.linear import refuse_second_derivative

QUERIES = {"cpu": 128, "cuda": 4096}
"""Positions of a slice, for each kind of device."""


def double_backward_attention(q: Tensor, k: Tensor, v: Tensor, visible: Tensor | None = None, /) -> Tensor:
    """`attention.reference_attention`, twice differentiable and not three times; [..., H, T, K]."""
    # Heads come as views of [..., T, H, K], which every product would copy again.
    return _Attention.apply(q.contiguous(), k.contiguous(), v.contiguous(), visible)


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor, visible: Tensor | None) -> Tensor:
        mixed, weights = v.new_empty(*q.shape[:-1], v.shape[-1]), []
        for rows, keys in _slices(q, k):
            weights.append(_weights(q[..., rows, :], k[..., keys, :], visible, rows, keys))
            mixed[..., rows, :] = weights[-1] @ v[..., keys, :]
        ctx.save_for_backward(q, k, v, *weights)
        ctx.save_for_forward(q, k, v, *weights)
        return mixed

    @staticmethod
    def jvp(ctx: Any, q_change: Tensor, k_change: Tensor, v_change: Tensor, _: None) -> Tensor:
        q, k, v, *weights = ctx.saved_tensors
        scale = 1 / math.sqrt(q.shape[-1])
        change = v.new_empty(*q.shape[:-1], v.shape[-1])
        for (rows, keys), p in zip(_slices(q, k), weights, strict=True):
            scores = q_change[..., rows, :] @ k[..., keys, :].mT + q[..., rows, :] @ k_change[..., keys, :].mT
            moved = _softmax_backward(p, scores.mul_(scale))
            change[..., rows, :] = moved @ v[..., keys, :] + p @ v_change[..., keys, :]
        return change

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        return *_Gradients.apply(grad.contiguous(), *ctx.saved_tensors), None


class _Gradients(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, grad: Tensor, q: Tensor, k: Tensor, v: Tensor, *weights: Tensor) -> tuple[Tensor, ...]:
        ctx.save_for_backward(grad, q, k, v, *weights)
        scale = 1 / math.sqrt(q.shape[-1])
        of_q, of_k, of_v = torch.empty_like(q), torch.zeros_like(k), torch.zeros_like(v)
        for (rows, keys), p in zip(_slices(q, k), weights, strict=True):
            g = grad[..., rows, :]
            d = _softmax_backward(p, g @ v[..., keys, :].mT)
            of_q[..., rows, :] = d @ k[..., keys, :]
            of_k[..., keys, :] += d.mT @ q[..., rows, :]
            of_v[..., keys, :] += p.mT @ g
        return of_q.mul_(scale), of_k.mul_(scale), of_v

    @staticmethod
    def backward(ctx: Any, q_change: Tensor, k_change: Tensor, v_change: Tensor) -> tuple[Tensor | None, ...]:
        refuse_second_derivative("the second derivative of attention")
        grad, q, k, v, *weights = ctx.saved_tensors
        scale = 1 / math.sqrt(q.shape[-1])
        of_grad, of_q = torch.empty_like(grad), torch.empty_like(q)
        of_k, of_v = torch.zeros_like(k), torch.zeros_like(v)
        a_all, b_all, e_all = (q_change * scale).contiguous(), (k_change * scale).contiguous(), v_change.contiguous()
        for (rows, keys), p in zip(_slices(q, k), weights, strict=True):
            g, qs, a = grad[..., rows, :], q[..., rows, :], a_all[..., rows, :]
            ks, vs, b, e = k[..., keys, :], v[..., keys, :], b_all[..., keys, :], e_all[..., keys, :]
            gv = g @ vs.mT
            centred = gv - (p * gv).sum(dim=-1, keepdim=True)
            x = (a @ ks.mT).add_(qs @ b.mT)
            n = (p * x).sum(dim=-1, keepdim=True)
            z = (x * centred).add_(g @ e.mT).addcmul_(gv, n, value=-1)
            y, d = x.sub_(n).mul_(p), centred.mul_(p)
            s = _softmax_backward(p, z)
            of_grad[..., rows, :] = (y @ vs).add_(p @ e)
            of_q[..., rows, :] = (s @ ks).mul_(scale).add_(d @ b)
            of_k[..., keys, :] += (s.mT @ qs).mul_(scale).add_(d.mT @ a)
            of_v[..., keys, :] += y.mT @ g
        return of_grad, of_q, of_k, of_v, *(None for _ in weights)


def _slices(q: Tensor, k: Tensor) -> Iterator[tuple[slice, slice]]:
    """(Queries, the keys that they may see); the queries are the last positions of the keys."""
    length, size = q.shape[-2], QUERIES[q.device.type]
    for start in range(0, length, size):
        end = min(start + size, length)
        yield slice(start, end), slice(0, k.shape[-2] - length + end)


def _weights(q: Tensor, k: Tensor, visible: Tensor | None, rows: slice, keys: slice) -> Tensor:
    """P of a slice."""
    scores = (q @ k.mT).mul_(1 / math.sqrt(q.shape[-1]))
    if visible is None:
        hidden = torch.ones(scores.shape[-2:], dtype=torch.bool, device=q.device).triu_(1 + rows.start)
    else:
        hidden = ~visible[..., rows, keys]
    return torch.softmax(scores.masked_fill_(hidden, -math.inf), dim=-1)


def _softmax_backward(p: Tensor, change: Tensor) -> Tensor:
    """P · (change - rowsum(P · change)), in place of the change."""
    return change.sub_((p * change).sum(dim=-1, keepdim=True)).mul_(p)
