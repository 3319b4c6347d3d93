"""Llama building blocks: RMSNorm, self-attention with RoPE, the SwiGLU feed-forward network and the pre-norm layer.

Notation: N workers, L layers, T sequence length, C hidden size, F intermediate size, H heads, K head size. In simulated
decentralized training, parameters and activations have an extra leading axis for the N model replicas (workers).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.backends import Backend
from llama_c4.model.ops.attention_masks import Mask
from llama_c4.model.ops.linear import ParameterFactory, Projection, cast_for_matmul, linear
from llama_c4.model.rope import apply_rope, interleave_halves


class RMSNorm(nn.Module):
    """RMSNorm, x / sqrt(mean(x²) + eps) · scale. Statistics are float32, or float64 for float64 inputs."""

    def __init__(
        self,
        size: int,
        new_parameter: ParameterFactory,
        *,
        eps: float,
        normalize: Callable[[Tensor, Tensor, float], Tensor],
    ) -> None:
        super().__init__()
        self.eps, self.normalize = eps, normalize
        self.weight = new_parameter(size)

    def forward(self, x: Tensor) -> Tensor:
        """Normalize x [..., C]. The scale is omitted if the backend folds it into the next projection."""
        return self.normalize(x.to(torch.promote_types(x.dtype, torch.float32)), self.weight, self.eps)


class KVCache:
    """KV cache of one layer, for generation."""

    def __init__(self, length: int) -> None:
        self._length, self._end = length, 0
        self._buffers: tuple[Tensor, Tensor] | None = None

    def extend(self, k: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
        """Append keys and values [..., H, T, K], and return the keys and values of all positions so far."""
        if self._buffers is None:
            shape = (*k.shape[:-2], self._length, k.shape[-1])
            self._buffers = k.new_empty(shape), v.new_empty(shape)
        start, self._end = self._end, self._end + k.shape[-2]
        for buffer, values in zip(self._buffers, (k, v), strict=True):
            buffer[..., start : self._end, :] = values
        return self._buffers[0][..., : self._end, :], self._buffers[1][..., : self._end, :]


class SelfAttention(nn.Module):
    """Causal multi-head self-attention with RoPE."""

    def __init__(self, config: LlamaConfig, new_parameter: ParameterFactory, *, backend: Backend) -> None:
        super().__init__()
        hidden_size = config.hidden_size
        self.num_heads, self.head_size, self.attend = config.num_heads, hidden_size // config.num_heads, backend.attend
        self.wq, self.wk, self.wv, self.wo = (Projection(hidden_size, hidden_size, new_parameter) for _ in range(4))

    def forward(
        self, x: Tensor, weights: LayerWeights, rope: Tensor, mask: Mask, cache: KVCache | None = None
    ) -> Tensor:
        """Apply attention to x [..., T, C].

        Args:
            weights: The layer's fused weights.
            rope: RoPE table for these T positions.
            mask: Attention mask; see `CausalAttention`.
            cache: KV cache of the preceding positions. It is extended with these positions.
        """
        qkv = linear(x, weights.qkv).unflatten(-1, (-1, self.head_size))  # [..., T, 3H, K]
        if torch.compiler.is_compiling():
            q, k, v = qkv.chunk(3, dim=-2)
            q, k = (apply_rope(heads.to(rope.dtype), rope).to(v.dtype) for heads in (q, k))
            v = v.clone()  # a view would keep all of qkv alive for backward
        else:
            qk, v = qkv.split((2 * self.num_heads, self.num_heads), dim=-2)
            q, k = apply_rope(qk.to(rope.dtype), rope).to(v.dtype).chunk(2, dim=-2)
        q, k, v = (heads.transpose(-3, -2) for heads in (q, k, v))  # [..., H, T, K]
        if cache is not None:
            k, v = cache.extend(k, v)
        output = self.attend(q, k, v, mask)
        return linear(output.transpose(-3, -2).flatten(-2), weights.out)


class SwiGLU(nn.Module):
    """SwiGLU feed-forward network, (silu(x W_gateᵀ) · x W_upᵀ) W_downᵀ."""

    def __init__(
        self, hidden_size: int, intermediate_size: int, new_parameter: ParameterFactory, *, backend: Backend
    ) -> None:
        super().__init__()
        self.gate = backend.gate
        self.w_gate = Projection(hidden_size, intermediate_size, new_parameter)
        self.w_up = Projection(hidden_size, intermediate_size, new_parameter)
        self.w_down = Projection(intermediate_size, hidden_size, new_parameter)

    def forward(self, x: Tensor, weights: LayerWeights) -> Tensor:
        """Apply the network to x [..., C]."""
        return linear(self.gate(linear(x, weights.gate_up)), weights.down)  # C → 2F → F → C


class TransformerLayer(nn.Module):
    """Pre-norm transformer layer: x + attention(norm(x)), followed by x + ffn(norm(x))."""

    def __init__(self, config: LlamaConfig, new_parameter: ParameterFactory, *, backend: Backend) -> None:
        super().__init__()
        hidden_size, intermediate_size, eps = config.hidden_size, config.intermediate_size, config.norm_eps
        self.attention_norm = RMSNorm(hidden_size, new_parameter, eps=eps, normalize=backend.normalize)
        self.attention = SelfAttention(config, new_parameter, backend=backend)
        self.ffn_norm = RMSNorm(hidden_size, new_parameter, eps=eps, normalize=backend.normalize)
        self.ffn, self.fold = SwiGLU(hidden_size, intermediate_size, new_parameter, backend=backend), backend.fold

    def forward(
        self,
        x: Tensor,
        rope: Tensor,
        mask: Mask,
        weights: LayerWeights | None = None,
        cache: KVCache | None = None,
    ) -> Tensor:
        """Apply the layer to x [..., T, C]. See `SelfAttention.forward` for the arguments.

        If `weights` is None, the layer first fuses its weights.
        """
        weights = weights or self._fuse_weights()
        x = x + self.attention(self.attention_norm(x), weights, rope, mask, cache)
        return x + self.ffn(self.ffn_norm(x), weights)

    def _fuse_weights(self) -> LayerWeights:
        """Fuse this layer's weights. The CPU path uses this method, which copies less than `fuse_layer_weights`."""
        attention, ffn = self.attention, self.ffn
        q, k = (
            interleave_halves(projection.weight, attention.head_size) for projection in (attention.wq, attention.wk)
        )
        qkv, gate_up = (
            torch.cat((q, k, attention.wv.weight), dim=-2),
            torch.cat((ffn.w_gate.weight, ffn.w_up.weight), dim=-2),
        )
        qkv = self.fold(qkv, self.attention_norm.weight.unsqueeze(-2))
        gate_up = self.fold(gate_up, self.ffn_norm.weight.unsqueeze(-2))
        return LayerWeights(qkv, attention.wo.weight, gate_up, ffn.w_down.weight)


class LayerWeights(NamedTuple):
    """A layer's weight matrices, with projections of the same input concatenated.

    On CPU, one fused QKV matmul is about 20% faster than three separate matmuls.
    """

    qkv: Tensor
    """Query, key and value projections, [3C, C]. Query and key rows are reordered by `interleave_halves`."""
    out: Tensor
    """Attention output projection, [C, C]."""
    gate_up: Tensor
    """Gate and up projections, [2F, C]."""
    down: Tensor
    """Down projection, [C, F]."""


def fuse_layer_weights(layers: Iterable[nn.Module]) -> list[LayerWeights]:
    """Fuse the weights of all layers at once. On GPU, this takes a few kernels instead of a dozen per layer."""
    layer_list = cast(list[TransformerLayer], list(layers))
    attention, ffn, fold = (
        [layer.attention for layer in layer_list],
        [layer.ffn for layer in layer_list],
        layer_list[0].fold,
    )
    qkv = _stack_projections((a.wq, a.wk, a.wv) for a in attention)
    qk, values = qkv.split((qkv.shape[-2] // 3 * 2, qkv.shape[-2] // 3), dim=-2)
    qkv = torch.cat((interleave_halves(qk, attention[0].head_size), values), dim=-2)
    stacked = (
        fold(qkv, _stack_norm_scales(layer.attention_norm for layer in layer_list)),
        _stack_projections((a.wo,) for a in attention),
        fold(
            _stack_projections((f.w_gate, f.w_up) for f in ffn),
            _stack_norm_scales(layer.ffn_norm for layer in layer_list),
        ),
        _stack_projections((f.w_down,) for f in ffn),
    )
    return [LayerWeights(*weights) for weights in zip(*(cast_for_matmul(w).unbind(-3) for w in stacked), strict=True)]


def _stack_projections(projections: Iterable[Sequence[Projection]]) -> Tensor:
    """Concatenate each layer's projections and stack the layers, [L, out_features, in_features]."""
    weights = [[projection.weight for projection in layer] for layer in projections]
    return torch.cat([weight for layer in weights for weight in layer], dim=-2).unflatten(-2, (len(weights), -1))


def _stack_norm_scales(norms: Iterable[RMSNorm]) -> Tensor:
    """Stack the scales of one norm per layer, [L, 1, C]."""
    return torch.stack([norm.weight for norm in norms], dim=-2).unsqueeze(-2)
