"""RMSNorm, self-attention, SwiGLU and the pre-norm layer of Llama.

Letters: N workers, T tokens, C hidden size, F intermediate size, H heads, K head size. With packed
workers, parameters and activations have a leading axis N.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from llama_c4.config.schema import LlamaConfig
from llama_c4.model.backends import Forms
from llama_c4.model.ops.attention_masks import Mask
from llama_c4.model.ops.linear import NewParameter, Projection, linear, rounded
from llama_c4.model.rope import interleave_halves, rotate


class RMSNorm(nn.Module):
    """x / sqrt(mean(x²) + eps) · scale, with statistics in float32, or float64 for float64 inputs."""

    def __init__(
        self, size: int, new: NewParameter, *, eps: float, normalize: Callable[[Tensor, Tensor, float], Tensor]
    ) -> None:
        super().__init__()
        self.eps, self.normalize = eps, normalize
        self.weight = new(size)

    def forward(self, x: Tensor) -> Tensor:
        """[..., C] → [..., C]; without the scale where the form leaves it to the weights."""
        return self.normalize(x.to(torch.promote_types(x.dtype, torch.float32)), self.weight, self.eps)


class KeyValues:
    """Keys and values of the positions that a layer has seen, for those that follow."""

    def __init__(self, length: int) -> None:
        self._length, self._end = length, 0
        self._kept: tuple[Tensor, Tensor] | None = None

    def extend(self, k: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
        """Add keys and values of the next positions, [..., H, T, K]; returns those of all."""
        if self._kept is None:
            shape = (*k.shape[:-2], self._length, k.shape[-1])
            self._kept = k.new_empty(shape), v.new_empty(shape)
        begin, self._end = self._end, self._end + k.shape[-2]
        for kept, new in zip(self._kept, (k, v), strict=True):
            kept[..., begin : self._end, :] = new
        return self._kept[0][..., : self._end, :], self._kept[1][..., : self._end, :]


class SelfAttention(nn.Module):
    """Projections, rotation and causal attention of one layer."""

    def __init__(self, config: LlamaConfig, new: NewParameter, *, forms: Forms) -> None:
        super().__init__()
        size = config.hidden_size
        self.num_heads, self.head_size, self.attend = config.num_heads, size // config.num_heads, forms.attend
        self.wq, self.wk, self.wv, self.wo = (Projection(size, size, new) for _ in range(4))

    def forward(
        self, x: Tensor, weights: LayerWeights, table: Tensor, visible: Mask, past: KeyValues | None = None
    ) -> Tensor:
        """[..., T, C] → [..., T, C], with the rotary table of T positions and the mask of `CausalAttention`; `past` has
        the positions before them, and gets these."""
        joint = linear(x, weights.heads).unflatten(-1, (-1, self.head_size))  # [..., T, 3H, K]
        if torch.compiler.is_compiling():
            q, k, v = joint.chunk(3, dim=-2)
            q, k = (rotate(heads.to(table.dtype), table).to(v.dtype) for heads in (q, k))
            v = v.clone()  # a view would keep the joint product for backward
        else:
            rotated, v = joint.split((2 * self.num_heads, self.num_heads), dim=-2)
            q, k = rotate(rotated.to(table.dtype), table).to(v.dtype).chunk(2, dim=-2)
        q, k, v = (heads.transpose(-3, -2) for heads in (q, k, v))  # [..., H, T, K]
        if past is not None:
            k, v = past.extend(k, v)
        mixed = self.attend(q, k, v, visible)
        return linear(mixed.transpose(-3, -2).flatten(-2), weights.mixed)


class SwiGLU(nn.Module):
    """(silu(x W_gateᵀ) · x W_upᵀ) W_downᵀ."""

    def __init__(self, size: int, inner: int, new: NewParameter, *, forms: Forms) -> None:
        super().__init__()
        self.gate = forms.gate
        self.w_gate = Projection(size, inner, new)
        self.w_up = Projection(size, inner, new)
        self.w_down = Projection(inner, size, new)

    def forward(self, x: Tensor, weights: LayerWeights) -> Tensor:
        """[..., C] → [..., C]."""
        return linear(self.gate(linear(x, weights.inner)), weights.down)  # [..., 2F] and [..., F] inside


class TransformerLayer(nn.Module):
    """x + attention(norm(x)), then x + ffn(norm(x))."""

    def __init__(self, config: LlamaConfig, new: NewParameter, *, forms: Forms) -> None:
        super().__init__()
        size, inner, eps = config.hidden_size, config.intermediate_size, config.norm_eps
        self.attention_norm = RMSNorm(size, new, eps=eps, normalize=forms.normalize)
        self.attention = SelfAttention(config, new, forms=forms)
        self.ffn_norm = RMSNorm(size, new, eps=eps, normalize=forms.normalize)
        self.ffn, self.fold = SwiGLU(size, inner, new, forms=forms), forms.fold

    def forward(
        self,
        x: Tensor,
        table: Tensor,
        visible: Mask,
        weights: LayerWeights | None = None,
        past: KeyValues | None = None,
    ) -> Tensor:
        """[..., T, C] → [..., T, C], with the arguments of `SelfAttention`; its own weights where none are given."""
        weights = weights or self._own_weights()
        x = x + self.attention(self.attention_norm(x), weights, table, visible, past)
        return x + self.ffn(self.ffn_norm(x), weights)

    def _own_weights(self) -> LayerWeights:
        """As `weights_of` makes them, with fewer copies: for a CPU."""
        a, f = self.attention, self.ffn
        q, k = (interleave_halves(projection.weight, a.head_size) for projection in (a.wq, a.wk))
        heads, inner = torch.cat((q, k, a.wv.weight), dim=-2), torch.cat((f.w_gate.weight, f.w_up.weight), dim=-2)
        heads = self.fold(heads, self.attention_norm.weight.unsqueeze(-2))
        inner = self.fold(inner, self.ffn_norm.weight.unsqueeze(-2))
        return LayerWeights(heads, a.wo.weight, inner, f.w_down.weight)


class LayerWeights(NamedTuple):
    """The matrices of a layer as its products take them. Those that read the same vectors are one, which a CPU
    multiplies a fifth faster than three of a third of its width."""

    heads: Tensor
    """Queries, keys and values, [3C, C]; the rows of the first two as `interleave_halves` has them."""
    mixed: Tensor
    """[C, C]."""
    inner: Tensor
    """Gate and up, [2F, C]."""
    down: Tensor
    """[C, F]."""


def weights_of(layers: Iterable[nn.Module]) -> list[LayerWeights]:
    """The weights of all layers, made together: a GPU takes a few kernels instead of a dozen for each layer."""
    own = cast(list[TransformerLayer], list(layers))
    attention, ffn, fold = [layer.attention for layer in own], [layer.ffn for layer in own], own[0].fold
    heads = _joint((a.wq, a.wk, a.wv) for a in attention)
    rotated, values = heads.split((heads.shape[-2] // 3 * 2, heads.shape[-2] // 3), dim=-2)
    heads = torch.cat((interleave_halves(rotated, attention[0].head_size), values), dim=-2)
    together = (
        fold(heads, _scales(layer.attention_norm for layer in own)),
        _joint((a.wo,) for a in attention),
        fold(_joint((f.w_gate, f.w_up) for f in ffn), _scales(layer.ffn_norm for layer in own)),
        _joint((f.w_down,) for f in ffn),
    )
    return [LayerWeights(*weights) for weights in zip(*(rounded(w).unbind(-3) for w in together), strict=True)]


def _joint(projections: Iterable[Sequence[Projection]]) -> Tensor:
    """The matrices of each layer below one another, [L, m, C]."""
    weights = [[projection.weight for projection in of_layer] for of_layer in projections]
    return torch.cat([weight for of_layer in weights for weight in of_layer], dim=-2).unflatten(-2, (len(weights), -1))


def _scales(norms: Iterable[RMSNorm]) -> Tensor:
    """[L, 1, C]."""
    return torch.stack([norm.weight for norm in norms], dim=-2).unsqueeze(-2)
