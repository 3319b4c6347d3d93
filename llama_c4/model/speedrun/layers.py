"""Building blocks of the NanoGPT speedrun model: attention, MLP, norm and gates. `speedrun.model` wires them together.

These are functions rather than modules, because the weights of all layers are stacked into a few parameters ("banks").
See `speedrun_layout.AttentionLayer` for the three kinds of attention layer: narrow, wide and paired. A gate is a
per-token scale factor; two small MLPs, gate networks 0 and 1, compute the gates from the residual stream.

Notation: T sequence length, C hidden size, D default head size (C/6), H heads, K a layer's head size, F MLP width.
"""

import math
from itertools import pairwise
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention.flex_attention import BlockMask

from llama_c4.config.schema import SpeedrunConfig, WindowConfig
from llama_c4.config.speedrun_layout import ATTENTION_LAYERS, NUM_HEADS, head_sizes
from llama_c4.model.ops.attention import CausalAttention, find_earliest_keys, find_segment_starts
from llama_c4.model.ops.flex_attention import build_block_mask
from llama_c4.model.ops.fused import apply_interleaved_rope
from llama_c4.model.ops.linear import linear
from llama_c4.model.ops.sliced_attention import build_sliced_masks, sliced_attention

NORM_EPS = 2.0**-23
ROPE_BASE = 1024
"""Ratio of the highest to the lowest RoPE frequency."""
XSA_GATES = {1: (0, 0), 3: (0, 6)}
"""Layer → (gate network, first output index) of the per-head XSA gates.

XSA (exclusive self-attention) removes from each attention output its component along the position's own value vector.
"""
OUTPUT_GATES = {3: (0, 12), 10: (1, 0)}
"""Layer → (gate network, first output index) of the per-head attention output gates."""


class AttentionInputs(NamedTuple):
    """Mask, RoPE table and softmax scale, shared by the attention layers of one kind.

    Attributes:
        mask: Result of `build_sliced_masks` or `build_block_mask`.
        angles: (cos, -sin) per position and feature pair, [T, 1, D/4, 2]; [T, 12, D/4, 2] in paired layers.
        scale: Multiplies the attention scores.
    """

    mask: Tensor | BlockMask
    angles: Tensor
    scale: float


class ForwardContext(NamedTuple):
    """Tensors that are shared by all layers of a forward pass.

    The banks are unbound once here. If each layer sliced a bank itself, each slice's backward would allocate a gradient
    of the size of the whole bank.

    Attributes:
        attention_inputs: Inputs for each kind of attention layer.
        qk_weights: Query and key weights of each attention layer, [6, C/3, C].
        vo_weights: Alternating value and output weights, [C, C].
        mlp_weights: Alternating up and down projections, [F, C].
        scalars: Two attention scales per layer (QKV, output), then the weight with which the previous token's embedding
            is mixed in, and the logit of the skip connection's scale.
        resid_lambdas: Two scales of the residual stream per layer, applied before adding the attention and the MLP
            output.
        post_lambdas: Two scales per layer, for the attention output and the MLP output.
    """

    attention_inputs: dict[str, AttentionInputs]
    qk_weights: tuple[Tensor, ...]
    vo_weights: tuple[Tensor, ...]
    mlp_weights: tuple[Tensor, ...]
    scalars: tuple[Tensor, ...]
    resid_lambdas: tuple[Tensor, ...]
    post_lambdas: tuple[Tensor, ...]


SavedActivations = dict[str, Tensor]
"""Activations that later layers read, by key.

* `x0`: the normalized token embedding.
* `c3`, `c7`, `c9`: the residual stream after that layer.
* `b10`: the input of the last MLP.
* `gates 0`, `gates 1`: the outputs of the gate networks.
* `ve 0` to `ve 3`: the value embeddings.
"""


def apply_attention(
    layer: int,
    x: Tensor,
    value_embedding: Tensor | None,
    saved: SavedActivations,
    context: ForwardContext,
    *,
    config: SpeedrunConfig,
    attend: CausalAttention,
) -> Tensor:
    """Apply a layer's attention to its normalized input: [..., T, C] → [..., T, C]."""
    bank_index, kind, _ = ATTENTION_LAYERS[layer]
    inputs = context.attention_inputs[kind]
    key_size, value_size = head_sizes(config, layer)
    hidden_size = x.shape[-1]

    # Fused QKV projection. Layers with small heads use only part of each head's rows in the bank.
    w_qk = context.qk_weights[bank_index].view(2 * NUM_HEADS, -1, hidden_size)  # [12, D, C]
    w_qk = w_qk[:, :key_size].flatten(0, 1)
    w_v, w_out = context.vo_weights[2 * bank_index : 2 * bank_index + 2]
    w_v = w_v.view(NUM_HEADS, -1, hidden_size)  # [6, D, C]
    w_v = w_v[:, :value_size].flatten(0, 1)
    qkv = linear(x, torch.cat((w_qk, w_v))) * context.scalars[2 * layer]
    qk = qkv[..., : len(w_qk)].unflatten(-1, (-1, key_size))  # [..., T, 12, K]
    v = qkv[..., len(w_qk) :].unflatten(-1, (-1, value_size))

    # QK-norm, then RoPE on the first D/2 features.
    qk = rms_norm(qk.to(inputs.angles.dtype))
    rope_size = 2 * inputs.angles.shape[-2]
    qk = torch.cat((apply_interleaved_rope(qk[..., :rope_size], inputs.angles), qk[..., rope_size:]), dim=-1)
    q, k = qk.chunk(2, dim=-2)
    if kind == "wide":
        k = torch.cat((k[..., :rope_size], _shift_keys(k[..., rope_size:])), dim=-1)

    if value_embedding is not None:
        v = v + value_embedding
    if key_size < value_size:  # fused kernels require equal head sizes
        q = F.pad(q, (0, value_size - key_size))
        k = F.pad(k, (0, value_size - key_size))
    q = q * (inputs.scale * math.sqrt(q.shape[-1]))  # cancel the kernel's default 1/sqrt(K)
    q, k, v = (heads.to(qkv.dtype) for heads in (q, k, v))

    if kind == "paired":
        y = _windowed_attention(_pair_heads(q), _pair_heads(k), _pair_heads(v), inputs.mask, attend)
        y = _unpair_heads(y)
    else:
        y = _windowed_attention(q, k, v, inputs.mask, attend)

    if layer in XSA_GATES:
        projection = (y * v).sum(-1, keepdim=True) / (v * v).sum(-1, keepdim=True).clamp(min=1e-8)
        strength = torch.tanh(select_gates(saved, XSA_GATES[layer], NUM_HEADS))  # [..., T, 6]
        y = y - strength.unsqueeze(-1) * projection * v
    if layer in OUTPUT_GATES:
        y = select_gates(saved, OUTPUT_GATES[layer], NUM_HEADS).unsqueeze(-1) * y

    w_out = w_out.view(hidden_size, NUM_HEADS, -1)  # [C, 6, D]
    w_out = w_out[..., :value_size].flatten(1)
    return context.scalars[2 * layer + 1] * linear(y.flatten(-2), w_out)


def _windowed_attention(q: Tensor, k: Tensor, v: Tensor, mask: Tensor | BlockMask, attend: CausalAttention) -> Tensor:
    """Run sliced attention or FlexAttention, depending on the mask type, on [..., T, H, K] tensors."""
    if isinstance(mask, Tensor):
        return sliced_attention(q, k, v, mask, attend=attend)
    q, k, v = (x.transpose(-3, -2) for x in (q, k, v))
    return attend(q, k, v, mask).transpose(-3, -2)


def build_attention_inputs(
    tokens: Tensor, config: SpeedrunConfig, *, dtype: torch.dtype, use_block_mask: bool
) -> dict[str, AttentionInputs]:
    """Build the mask, the RoPE table in `dtype` and the scale of each kind of attention layer for tokens [..., T]."""
    length = tokens.shape[-1]
    cap = config.segment_cap if length <= config.context_length else None
    starts = find_segment_starts(tokens == config.document_begin, cap=cap)
    position = torch.arange(length, device=tokens.device, dtype=torch.float64).unsqueeze(-1)  # [T, 1]
    partner = torch.arange(NUM_HEADS, device=tokens.device).remainder_(2).repeat(2)  # 0, 1, 0, 1, …, [12]
    num_pairs = config.hidden_size // NUM_HEADS // 4

    inputs = {}
    for kind, window, positions in (
        ("narrow", config.short_window, position),
        ("wide", config.long_window, position),
        ("paired", config.short_window, 2 * position + partner),
    ):
        frequencies, scale = compute_frequencies_and_scale(window, num_pairs, device=tokens.device)
        phases = positions.unsqueeze(-1) * frequencies

        # Pairing doubles the sequence length, and with it each segment. The window is not doubled.
        key_starts = (2 * starts).repeat_interleave(2, dim=-1) if kind == "paired" else starts
        angles = torch.stack((phases.cos(), -phases.sin()), dim=-1).to(dtype)
        earliest = find_earliest_keys(key_starts, window=window.positions)
        mask = build_block_mask(earliest) if use_block_mask else build_sliced_masks(earliest, window=window.positions)
        inputs[kind] = AttentionInputs(mask, angles, scale)
    return inputs


def compute_frequencies_and_scale(
    window: WindowConfig, pairs: int, *, device: torch.device | str = "cpu"
) -> tuple[Tensor, float]:
    """Compute the RoPE frequencies (radians per position, float64 [pairs]) and the softmax scale for a sliding window.

    Feature pair j starts at the frequency 1024^(-j/(pairs-1)). The speedrun grows its windows during training, through
    the sizes in `window.grown_from`. As in YaRN, growing from a to b positions changes a frequency w to
    w (a/b + f (1 - a/b)) with f = clamp((a w / 2π - 1) / 31, 0, 1), and the scale s to s (1 + 0.2 ln(b/a)).
    """
    frequencies = ROPE_BASE ** -(torch.arange(pairs, device=device, dtype=torch.float64) / (pairs - 1))
    scale = window.scale
    sizes = (*window.grown_from, window.positions)
    for a, b in pairwise(sizes):
        ramp = ((a * frequencies / (2 * math.pi) - 1) / 31).clamp(0, 1)
        frequencies = frequencies * (a / b + ramp * (1 - a / b))
        scale *= 1 + 0.2 * math.log(b / a)
    return frequencies, scale


def rms_norm(x: Tensor) -> Tensor:
    """Apply RMSNorm without a scale over the last dimension."""
    return x * torch.rsqrt(x.square().mean(dim=-1, keepdim=True) + NORM_EPS)


def apply_mlp(index: int, x: Tensor, context: ForwardContext) -> Tensor:
    """Apply the squared-ReLU MLP at the given index of `mlp_bank`."""
    up, down = context.mlp_weights[2 * index : 2 * index + 2]
    activations = F.relu(linear(x, up)).square()  # [..., T, F]
    return linear(activations, down.mT)


def precise_linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Compute x Wᵀ + b without autocast. Gates and mixing coefficients are cheap and sensitive to rounding."""
    with torch.autocast(x.device.type, enabled=False):
        output = F.linear(x.to(weight.dtype), weight)
        return output if bias is None else output + bias


def select_gates(saved: SavedActivations, location: tuple[int, int], count: int = 1) -> Tensor:
    """Select `count` consecutive gates, starting at (gate network, output index): [..., T, count]."""
    network, first = location
    return saved[f"gates {network}"][..., first : first + count]


def _shift_keys(k: Tensor) -> Tensor:
    """Shift keys [..., T, H, K] by one position. The first position keeps its key."""
    return torch.cat((k[..., :1, :, :], k[..., :-1, :, :]), dim=-3)


def _pair_heads(x: Tensor) -> Tensor:
    """Reshape [..., T, 6, K] → [..., 2T, 3, K]: heads 0-2 and heads 3-5 become two consecutive positions."""
    return x.unflatten(-2, (2, NUM_HEADS // 2)).flatten(-4, -3)


def _unpair_heads(y: Tensor) -> Tensor:
    """Invert `_pair_heads`: [..., 2T, 3, K] → [..., T, 6, K]."""
    return y.unflatten(-3, (-1, 2)).flatten(-3, -2)
