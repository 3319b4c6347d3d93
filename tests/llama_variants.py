"""Subclasses of Llama with changes from architecture papers, written in the various ways that researchers use."""

import math
import random
from functools import partial

import torch
import torch.nn.functional as F
from torch import nn

from llama_c4.model.llama import Block, Llama, apply_rope


def attend_causally(q, k, v, mask, **options):
    return F.scaled_dot_product_attention(q, k, v, mask, is_causal=mask is None, enable_gqa=True, **options)


class Unchanged(Llama):
    pass


class AttentionDropout(Llama):
    def __init__(self, config, p: float = 0.3, **kwargs):
        super().__init__(config, **kwargs)
        for block in self.layers:
            block.attention.attend = lambda q, k, v, mask: attend_causally(q, k, v, mask, dropout_p=p * self.training)


class DifferentialAttention(Llama):
    """Subtracts the attention of the second halves of queries and keys from that of the first halves."""

    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        for block in self.layers:
            block.attention.attend = self.attend_twice

    @staticmethod
    def attend_twice(q, k, v, mask):
        q1, q2 = q.chunk(2, dim=-1)
        k1, k2 = k.chunk(2, dim=-1)
        return attend_causally(q1, k1, v, mask) - 0.5 * attend_causally(q2, k2, v, mask)


class NoPositions(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        identity = torch.zeros_like(self.rotary.table)
        identity[..., 0] = 1
        self.rotary.table = identity


class Centered(nn.Module):
    def __init__(self, ffn, size):
        super().__init__()
        self.ffn = ffn
        self.register_buffer("mean", torch.zeros(size))

    def forward(self, x):
        centered = x - self.mean
        if self.training:
            self.mean.lerp_(x.detach().flatten(0, -2).mean(0).to(self.mean.dtype), 0.5)
        return self.ffn(centered)


class RunningMean(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        for block in self.layers:
            block.ffn = Centered(block.ffn, config.hidden_size)


class LogitSoftCap(Llama):
    def logits(self, hidden):
        return 2 * torch.tanh(super().logits(hidden) / 2)


class ALiBi(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.rotary.table[..., 0] = 1
        self.rotary.table[..., 1] = 0
        heads = torch.arange(1, config.num_heads + 1)
        self.register_buffer("slopes", 2 ** (-8 * heads / config.num_heads))
        for block in self.layers:
            block.attention.attend = self.attend_with_bias

    def attend_with_bias(self, q, k, v, mask):
        position = torch.arange(q.shape[-2], device=q.device)
        distance = position[:, None] - position
        bias = -self.slopes[:, None, None] * distance
        return attend_causally(q, k, v, bias.masked_fill(distance < 0, -math.inf).to(q.dtype))


class PartialRoPE(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        num_rotated = self.rotary.table.shape[1] // 4
        self.rotary.table[:, num_rotated:, 0] = 1
        self.rotary.table[:, num_rotated:, 1] = 0


class ValueResidual(Llama):
    """Mixes the first layer's values into all others. They are passed through an attribute, which each pass clears."""

    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.mixing = nn.Parameter(torch.zeros(config.num_layers))
        for index, block in enumerate(self.layers):
            block.attention.attend = partial(self.attend_to_mixture, index)

    def attend_to_mixture(self, index, q, k, v, mask):
        if self.first_values is None:
            self.first_values = v
        else:
            v = v + self.mixing[index] * (self.first_values - v)
        return attend_causally(q, k, v, mask)

    def hidden(self, tokens):
        self.first_values = None
        return super().hidden(tokens)


class SharedLayers(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.layers = nn.ModuleList([self.layers[0]] * config.num_layers)


class StochasticDepth(Llama):
    """Drops a layer for some sequences. The checkpointed function is a method instead of a module."""

    def apply_layer(self, layer, x, rope, mask):
        keep = F.dropout(x.new_ones(len(x), 1, 1), 0.3, self.training)
        return x + keep * (layer(x, rope, mask) - x)

    def hidden(self, tokens):
        rope = self.rotary(tokens.shape[-1])
        masks = self.build_masks(tokens)
        x = self.embedding(tokens)
        for index, layer in enumerate(self.layers):
            x = self.maybe_checkpoint(self.apply_layer, layer, x, rope, masks[index % len(masks)])
        return self.norm(x)


class FrozenEmbedding(Llama):
    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.embedding.requires_grad_(False)


class SkippingBlock(Block):
    def forward(self, x, rope, mask=None):
        if self.training and random.random() < 0.3:
            return x
        return super().forward(x, rope, mask)


class LayerDrop(Llama):
    """Drops whole layers with Python's generator, which torch's activation checkpointing does not restore."""

    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        self.layers = nn.ModuleList(SkippingBlock(config) for _ in self.layers)
        self.init_matrices(self.layers)


class GatedAttention(Llama):
    """Gates the heads with a zero-initialized projection, in a patched `forward`."""

    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        for block in self.layers:
            block.attention.gate = nn.Linear(config.hidden_size, config.num_heads, bias=False)
            nn.init.zeros_(block.attention.gate.weight)
            block.attention.forward = partial(self.attend_with_gate, block.attention)

    @staticmethod
    def attend_with_gate(attention, x, rope, mask=None):
        def project(linear):
            return linear(x).unflatten(-1, (-1, attention.head_size)).transpose(1, 2)

        q = apply_rope(project(attention.wq), rope)
        k = apply_rope(project(attention.wk), rope)
        heads = attention.attend(q, k, project(attention.wv), mask).transpose(1, 2)  # [B, T, H, K]
        gated = heads * attention.gate(x).sigmoid().unsqueeze(-1)
        return attention.wo(gated.flatten(-2))


class LayerNormScaling(Llama):
    """Divides the output of layer l's norms by sqrt(l), with hooks."""

    def __init__(self, config, **kwargs):
        super().__init__(config, **kwargs)
        for depth, block in enumerate(self.layers, start=1):
            for norm in (block.attention_norm, block.ffn_norm):
                norm.register_forward_hook(lambda module, inputs, output, depth=depth: output / math.sqrt(depth))
