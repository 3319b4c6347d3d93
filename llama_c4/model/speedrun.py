"""The architecture of NanoGPT speedrun record 360, as exact full-batch runs have it: without the table of n-grams.

Eleven layers over a residual stream x of packed documents. Seven have attention, ten an MLP with squared ReLU. Besides:

* tokens get a little of the token before them, and x0, the normalized embedding, flows into most layers;
* values get an embedding of their own token, from one of four planes;
* in paired layers two heads share their keys; in wide ones half of a key is that of the position before;
* gates and mixing coefficients are small networks of the stream; at the end everything kept is mixed in once more;
* logits are capped.

A row is a sequence of packed documents, and each begins with `document_begin`. Attention stays inside a document; the
first two operations that look one position back do not: they see the end of the document before. Parameters bear the
record's names; matrices lie in banks. Facts: github.com/KellerJordan/modded-nanogpt and
github.com/shawnghu/nanogpt-fullbatch.

Letters: T positions of a row, C width of the stream, D head size (C/6), V vocabulary.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.attention.flex_attention import BlockMask

from llama_c4.config.schema import SpeedrunConfig, WindowConfig
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.ops.attention import CausalAttention, build_attention
from llama_c4.model.ops.attention_masks import earliest_visible, segment_begins
from llama_c4.model.ops.cross_entropy import LossForm, Softcap
from llama_c4.model.ops.flex_attention import block_mask
from llama_c4.model.ops.linear import linear
from llama_c4.model.ops.sliced_attention import sliced_attention, sliced_masks
from llama_c4.model.rope import rotate
from llama_c4.model.speedrun_layout import (
    ATTENTION,
    GATE_CHANNELS,
    GROUPS,
    HEADS,
    LAYERS,
    PLANES,
    REMOVED_MLP,
    head_sizes,
    multipliers,
    parameter_shapes,
    piece_length,
    receptive_field,
)
from llama_c4.runtime.seeding import generator

CAP = Softcap(height=23.0, shift=5.0, width=7.5)
NORM_EPS = 2.0**-23
SLOWEST = 1024
"""The last rotary frequency is the first one over this."""
X0_LANES = {0: (0, 18), 1: (0, 19), 2: (0, 20), 4: (1, 6), 5: (1, 7), 7: (1, 8)}
"""Layer → the gate network and its lane that let x0 in."""
XSA_LANES = {1: (0, 0), 3: (0, 6)}
"""Layer → gate network and first lane of its heads' strength of XSA, which takes a position's own value out again."""
OUTPUT_LANES = {3: (0, 12), 10: (1, 0)}
"""Layer → gate network and first lane that its heads' outputs are multiplied with."""
SKIP_LANE = 12
"""Of the second gate network: lets the end of layer 3 into layer 6."""


class Sight(NamedTuple):
    """What the positions of a row see in layers of one kind, and where they stand.

    Attributes:
        visible: As `sliced_masks` or `block_mask` gives it.
        angles: (cos, -sin) of every position and pair, [T, 1, D/4, 2]; [T, 12, D/4, 2] in paired layers.
        scale: Of inner products.
    """

    visible: Tensor | BlockMask
    angles: Tensor
    scale: float


class Frame(NamedTuple):
    """What all layers of one forward pass share.

    The banks are taken apart here, once: a slice of its own for every layer would give each a gradient of the size of
    its whole bank.

    Attributes:
        sights: Kind of layer → what it sees.
        keys: Queries and keys of every slot, [6, C/3, C].
        values: Values and outputs of every slot, one behind the other, [C, C].
        mlps: Up- and down-projections, one behind the other, [F, C].
        scalars, resid, post: Element by element.
    """

    sights: dict[str, Sight]
    keys: tuple[Tensor, ...]
    values: tuple[Tensor, ...]
    mlps: tuple[Tensor, ...]
    scalars: tuple[Tensor, ...]
    resid: tuple[Tensor, ...]
    post: tuple[Tensor, ...]


Kept = dict[str, Tensor]
"""What later layers read: `x0`; `c3` and `c7`, the stream behind these layers; `gates 0` and `gates 1`; `plane 0`, …"""


class Speedrun(LanguageModel):
    """The model; parameters are left uninitialized (see `build_speedrun`).

    Args:
        attention: What `runtime.attention` may be.
        loss: Form of the cross-entropy of `loss_sum`.
        dtype: Of the parameters, float32 or float64.
        products: What autocast will round operands to; None is `dtype`.
    """

    cap = CAP
    qk_bank: nn.Parameter
    vo_bank: nn.Parameter
    mlp_bank: nn.Parameter
    lm_head: nn.Parameter
    value_embeds: nn.Parameter
    smear_gate: nn.Parameter
    ve_gate_bank: nn.Parameter
    scalars: nn.Parameter
    post_lambdas: nn.Parameter
    resid_lambdas: nn.Parameter
    mudd_w1: nn.Parameter
    mudd_w2: nn.Parameter
    mudd_b2: nn.Parameter
    mudd_w2g: nn.Parameter
    mudd_gate_w1: nn.Parameter
    mudd_gate_w2: nn.Parameter
    mudd_gate_b2: nn.Parameter
    _mudd_gate_scale: nn.Parameter

    def __init__(
        self,
        config: SpeedrunConfig,
        *,
        attention: str,
        loss: LossForm,
        device: torch.device | str = "cpu",
        dtype: torch.dtype = torch.float32,
        products: torch.dtype | None = None,
    ) -> None:
        super().__init__()
        device, size = torch.device(device), config.hidden_size // HEADS
        self._config, self.loss_form = config, loss
        self.in_blocks = attention == "flex"
        self.banks = multipliers()
        self.attend: CausalAttention = build_attention(
            attention, device=device, dtype=products or dtype, head_size=size, masked=True
        )
        for name, shape in parameter_shapes(config).items():
            setattr(self, name, nn.Parameter(torch.empty(shape, device=device, dtype=dtype)))

    @property
    def config(self) -> SpeedrunConfig:
        return self._config

    @property
    def output_head(self) -> Tensor:
        return self.lm_head.mT

    def hidden(self, tokens: Tensor) -> Tensor:
        x0 = _norm(self._smeared(F.embedding(tokens, self.lm_head.mT)))
        planes = self.config.vocab_size * torch.arange(PLANES, device=tokens.device).view(-1, *(1,) * tokens.dim())
        kept = {f"plane {p}": e for p, e in enumerate(F.embedding(tokens + planes, self.value_embeds))}
        kept |= {"x0": x0, "gates 0": self._gates(0, x0)}
        frame, x = self._frame(tokens), x0
        for layer in range(LAYERS - 1):
            if layer == 4:
                kept["gates 1"] = self._gates(1, x)
            x = self.run_part(self._layer, layer, x, dict(kept), frame)
            if layer in (3, 7):
                kept[f"c{layer}"] = x
        kept["c9"] = x
        x, kept["b10"] = self.run_part(self._last_layer, x, dict(kept), frame)
        return _norm(self.run_part(self._mixed, x, kept))

    def piece_length(self, length: int) -> int:
        return piece_length(self.config, length)

    def hidden_in_pieces(self, tokens: Tensor, hidden: Callable[[Tensor], Tensor]) -> Tensor:
        # Exact up to rounding, because RoPE depends only on relative positions.
        length = tokens.shape[-1]
        size = self.piece_length(length)
        if size == length:
            return hidden(tokens)
        pieces = []
        for start, end in pairwise((0, *range(size, length, size - receptive_field(self.config)), length)):
            states = hidden(tokens[..., end - size : end].clone(memory_format=torch.contiguous_format))
            pieces.append(states[..., start - end :, :].clone())  # a CUDA graph would overwrite its output
        return torch.cat(pieces, dim=-2)

    def _smeared(self, e: Tensor) -> Tensor:
        """e_t + λ σ(gate · e_t) e_(t-1), where the right side has the unchanged e."""
        gate = self.scalars[2 * LAYERS] * torch.sigmoid(_exact(e[..., 1:, :GATE_CHANNELS], self.smear_gate))
        return torch.cat((e[..., :1, :], e[..., 1:, :] + gate * e[..., :-1, :]), dim=-2)

    def _gates(self, network: int, x: Tensor) -> Tensor:
        """All lanes of a gate network, [..., T, 23]."""
        inner = F.gelu(_exact(x, self.mudd_gate_w1[network]))
        return self._mudd_gate_scale * _exact(inner, self.mudd_gate_w2[network], self.mudd_gate_b2[network])

    def _coefficients(self, network: int, x: Tensor) -> tuple[Tensor, Tensor]:
        """Mixing coefficients [..., T, 14], and the inner layer that they come from."""
        inner = F.gelu(_exact(x, self.mudd_w1[network]))
        return 0.1 * _exact(inner, self.mudd_w2[network], self.mudd_b2[network]), inner

    def _layer(self, layer: int, x: Tensor, kept: Kept, frame: Frame) -> Tensor:
        resid, post = (both[2 * layer : 2 * layer + 2] for both in (frame.resid, frame.post))
        if layer == 6:
            x = x + torch.sigmoid(frame.scalars[2 * LAYERS + 1]) * _lanes(kept, (1, SKIP_LANE)) * kept["c3"]
        else:
            a = _norm(kept["c7"] if layer > 7 else x)
            x = resid[0] * x
            if layer in ATTENTION:
                x = x + post[0] * self._attention(layer, a, self._value_embedding(layer, a, kept), kept, frame)
            if layer in X0_LANES:
                x = x + _lanes(kept, X0_LANES[layer]) * kept["x0"]
        if layer == REMOVED_MLP:
            return resid[1] * x
        b = _norm(x)
        x = resid[1] * x + post[1] * _mlp(layer, b, frame)
        return x + post[1] * _mlp(LAYERS, b, frame) if layer == 8 else x

    def _last_layer(self, x: Tensor, kept: Kept, frame: Frame) -> tuple[Tensor, Tensor]:
        """The stream behind layer 10, and what its MLP read."""
        mu = self._coefficients(0, x)[0].split(1, dim=-1)
        x0, c7 = kept["x0"], kept["c7"]
        mixed = mu[0] * x0 + mu[1] * c7 + mu[2] * x
        x = (1 + mu[5]) * x + mu[3] * x0 + mu[4] * c7
        embedded = torch.cat([m * half for m, half in zip(mu[6:8], kept["plane 3"].chunk(2, dim=-1), strict=True)], -1)
        values = (embedded + mixed).unflatten(-1, (HEADS, -1))
        attended = self._attention(LAYERS - 1, _norm(c7), values, kept, frame)
        x = mu[8] * x + mu[9] * attended + mu[10] * x0
        b = _norm(x)
        return mu[12] * x + mu[13] * _mlp(LAYERS - 1, b, frame), b

    def _mixed(self, x: Tensor, kept: Kept) -> Tensor:
        """x and ten sources, each with a coefficient for every group of neighbouring channels."""
        names = ("x0", "c7", "c9", "plane 0", "c3", "plane 1", "plane 3", "plane 2", "b10")
        sources = [*(kept[name] for name in names), _norm(kept["c7"])]
        common, inner = self._coefficients(1, x)
        own = 0.1 * _exact(inner, self.mudd_w2g[: len(sources)].flatten(0, 1)).unflatten(-1, (-1, GROUPS))
        coefficients = common[..., : len(sources), None] + own  # [..., T, 10, 12]
        groups = x.unflatten(-1, (GROUPS, -1))
        for k, source in enumerate(sources):
            groups = groups + coefficients[..., k, :, None] * source.unflatten(-1, (GROUPS, -1))
        return groups.flatten(-2)

    def _value_embedding(self, layer: int, a: Tensor, kept: Kept) -> Tensor | None:
        """What is added to the values, [..., T, 6, size of a value]; a plane has the gate of its number."""
        plane = ATTENTION[layer].plane
        if plane is None:
            return None
        embedded = kept[f"plane {plane}"]
        read = torch.cat([x[..., : GATE_CHANNELS // 2] for x in (a, embedded)], dim=-1)
        gate = 2 * torch.sigmoid(_exact(read, self.ve_gate_bank[plane]))  # [..., T, 6]
        size = head_sizes(self.config, layer)[1]
        return gate.unsqueeze(-1) * embedded.unflatten(-1, (HEADS, -1))[..., :size]

    def _attention(self, layer: int, a: Tensor, embedded: Tensor | None, kept: Kept, frame: Frame) -> Tensor:
        """[..., T, C] → [..., T, C]."""
        slot, kind, _ = ATTENTION[layer]
        sight, (key_size, value_size) = frame.sights[kind], head_sizes(self.config, layer)
        keys = frame.keys[slot].view(2 * HEADS, -1, a.shape[-1])[:, :key_size].flatten(0, 1)
        values, out = frame.values[2 * slot : 2 * slot + 2]
        values = values.view(HEADS, -1, a.shape[-1])[:, :value_size].flatten(0, 1)
        projected = linear(a, torch.cat((keys, values))) * frame.scalars[2 * layer]
        heads = projected[..., : len(keys)].unflatten(-1, (-1, key_size))  # [..., T, 12, K]
        v = projected[..., len(keys) :].unflatten(-1, (-1, value_size))
        heads = _norm(heads.to(sight.angles.dtype))
        turned = 2 * sight.angles.shape[-2]
        heads = torch.cat((rotate(heads[..., :turned], sight.angles), heads[..., turned:]), dim=-1)
        q, k = heads.chunk(2, dim=-2)
        if kind == "wide":
            k = torch.cat((k[..., :turned], _one_back(k[..., turned:])), dim=-1)
        if embedded is not None:
            v = v + embedded
        if key_size < value_size:  # fused kernels want one size
            q, k = (F.pad(x, (0, value_size - key_size)) for x in (q, k))
        q = q * (sight.scale * math.sqrt(q.shape[-1]))  # attention itself divides by the root
        q, k, v = (x.to(projected.dtype) for x in (q, k, v))
        if kind == "paired":
            y = _unpaired(self._attend(_paired(q), _paired(k), _paired(v), sight.visible))
        else:
            y = self._attend(q, k, v, sight.visible)
        if layer in XSA_LANES:
            own = (y * v).sum(-1, keepdim=True) / (v * v).sum(-1, keepdim=True).clamp(min=1e-8)
            y = y - torch.tanh(_lanes(kept, XSA_LANES[layer], HEADS)).unsqueeze(-1) * own * v
        if layer in OUTPUT_LANES:
            y = _lanes(kept, OUTPUT_LANES[layer], HEADS).unsqueeze(-1) * y
        out = out.view(a.shape[-1], HEADS, -1)[..., :value_size].flatten(1)
        return frame.scalars[2 * layer + 1] * linear(y.flatten(-2), out)

    def _attend(self, q: Tensor, k: Tensor, v: Tensor, visible: Tensor | BlockMask) -> Tensor:
        """[..., T, H, K]."""
        if isinstance(visible, Tensor):
            return sliced_attention(q, k, v, visible, attend=self.attend)
        q, k, v = (x.transpose(-3, -2) for x in (q, k, v))
        return self.attend(q, k, v, visible).transpose(-3, -2)

    def _frame(self, tokens: Tensor) -> Frame:
        return Frame(
            self._sights(tokens),
            keys=self.qk_bank.split(6),
            values=self.vo_bank.unbind(),
            mlps=self.mlp_bank.flatten(0, 1).unbind(),
            scalars=self.scalars.unbind(),
            resid=self.resid_lambdas.flatten().unbind(),
            post=self.post_lambdas.flatten().unbind(),
        )

    def _sights(self, tokens: Tensor) -> dict[str, Sight]:
        """Kind of layer → what it sees of these tokens, [..., T]."""
        c, length = self.config, tokens.shape[-1]
        cap = c.segment_cap if length <= c.context_length else None
        begins = segment_begins(tokens == c.document_begin, cap=cap)
        position = torch.arange(length, device=tokens.device, dtype=torch.float64).unsqueeze(-1)
        partner = torch.arange(HEADS, device=tokens.device).remainder_(2).repeat(2)
        pairs, dtype = c.hidden_size // HEADS // 4, torch.promote_types(self.lm_head.dtype, torch.float32)
        in_blocks = self.in_blocks and torch.compiler.is_compiling()
        sights = {}
        for kind, window, places in (
            ("narrow", c.short_window, position),
            ("wide", c.long_window, position),
            ("paired", c.short_window, 2 * position + partner),
        ):
            frequencies, scale = frequencies_and_scale(window, pairs, device=tokens.device)
            turns = places.unsqueeze(-1) * frequencies
            # The two positions of a pair stand side by side: a segment is twice as long there, and the window is not.
            own = (2 * begins).repeat_interleave(2, dim=-1) if kind == "paired" else begins
            angles = torch.stack((turns.cos(), -turns.sin()), dim=-1).to(dtype)
            earliest = earliest_visible(own, window=window.positions)
            visible = block_mask(earliest) if in_blocks else sliced_masks(earliest, window=window.positions)
            sights[kind] = Sight(visible, angles, scale)
        return sights


def frequencies_and_scale(
    window: WindowConfig, pairs: int, *, device: torch.device | str = "cpu"
) -> tuple[Tensor, float]:
    """Rotary frequencies, radians a position, float64 [n], and the scale of inner products, after a window has grown.

    1024^(-j/(n-1)) for the pairs j < n. A growth from a to b positions changes a frequency w to w (a/b + f (1 - a/b))
    with f = clamp((a w / 2π - 1) / 31, 0, 1), and the scale s to s (1 + 0.2 ln(b/a)).
    """
    frequencies = SLOWEST ** -(torch.arange(pairs, device=device, dtype=torch.float64) / (pairs - 1))
    scale, sizes = window.scale, (*window.grown_from, window.positions)
    for a, b in pairwise(sizes):
        kept = ((a * frequencies / (2 * math.pi) - 1) / 31).clamp(0, 1)
        frequencies = frequencies * (a / b + kept * (1 - a / b))
        scale *= 1 + 0.2 * math.log(b / a)
    return frequencies, scale


def build_speedrun(
    config: SpeedrunConfig,
    *,
    seed: int,
    device: torch.device | str,
    dtype: torch.dtype,
    attention: str,
    loss: LossForm,
    products: torch.dtype | None = None,
) -> Speedrun:
    """Make a model with the initial weights of a seed; the global generators are not touched.

    Weights are drawn in float32 on the CPU, one parameter after another, read or not, so all devices start equal.
    """
    model = Speedrun(
        config,
        attention=attention,
        loss=loss,
        device=device,
        dtype=dtype,
        products=products,
    )
    random = generator(seed, "initial weights")
    with torch.no_grad():
        for name, p in model.named_parameters():
            p.copy_(_initial(name, tuple(p.shape), config, random))
    return model


def _initial(name: str, shape: tuple[int, ...], config: SpeedrunConfig, random: torch.Generator) -> Tensor:
    """The initial weights of a parameter."""
    size = config.hidden_size
    spread = {"lm_head": 0.005, "value_embeds": 0.01}
    widest = dict.fromkeys(("qk_bank", "vo_bank", "mlp_bank"), 0.5 * math.sqrt(3 / size))
    widest |= dict.fromkeys(("mudd_w1", "mudd_gate_w1"), 1 / math.sqrt(size))
    if name in spread:
        return torch.empty(shape, dtype=torch.float32).normal_(0.0, spread[name], generator=random)
    if name in widest:
        weights = torch.empty(shape, dtype=torch.float32).uniform_(-widest[name], widest[name], generator=random)
        if name == "mlp_bank":
            weights[:, 1] = 0  # down-projections
        return weights
    weights = torch.zeros(shape, dtype=torch.float64)
    match name:
        case "scalars":
            weights[: 2 * LAYERS] = torch.tensor((0.5, 1.0)).repeat(LAYERS)
            weights[2 * LAYERS + 1] = -1.5
        case "post_lambdas":
            weights.fill_(1.0)
        case "resid_lambdas":
            weights.fill_(math.sqrt(1.1))
        case "mudd_b2":
            weights[0, [6, 7]] = 20.0
            weights[0, [8, 12]] = 10 * math.sqrt(1.1)
            weights[0, [9, 13]] = 10.0
            weights[0, 11] = 0.5
            weights[1, 1] = -5.0
        case "mudd_gate_b2":
            weights[0, 12:18] = weights[1, :6] = 2.5
            weights[0, 21:23] = weights[1, 9:12] = 0.5
            weights[1, SKIP_LANE] = 5.0
        case "_mudd_gate_scale":
            weights.fill_(0.1)
    return weights


def _norm(x: Tensor) -> Tensor:
    """x / sqrt(mean(x²) + eps) over the last dimension."""
    return x * torch.rsqrt(x.square().mean(dim=-1, keepdim=True) + NORM_EPS)


def _mlp(place: int, b: Tensor, frame: Frame) -> Tensor:
    up, down = frame.mlps[2 * place : 2 * place + 2]
    return linear(F.relu(linear(b, up)).square(), down.mT)


def _exact(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """x Wᵀ + b in the precision of the parameters: gates and coefficients are few, and everything hangs on them."""
    with torch.autocast(x.device.type, enabled=False):
        product = F.linear(x.to(weight.dtype), weight)
        return product if bias is None else product + bias


def _lanes(kept: Kept, place: tuple[int, int], count: int = 1) -> Tensor:
    """So many lanes of a gate network from a first one on, [..., T, count]."""
    network, first = place
    return kept[f"gates {network}"][..., first : first + count]


def _one_back(k: Tensor) -> Tensor:
    """The keys of the position before; the first one keeps its own. [..., T, H, K]."""
    return torch.cat((k[..., :1, :, :], k[..., :-1, :, :]), dim=-3)


def _paired(x: Tensor) -> Tensor:
    """[..., T, 6, K] → [..., 2T, 3, K]: heads 0 to 2 of a position, then 3 to 5, as two positions of three heads."""
    return x.unflatten(-2, (2, HEADS // 2)).flatten(-4, -3)


def _unpaired(y: Tensor) -> Tensor:
    """[..., 2T, 3, K] → [..., T, 6, K]."""
    return y.unflatten(-3, (-1, 2)).flatten(-3, -2)
