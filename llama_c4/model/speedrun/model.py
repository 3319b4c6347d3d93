"""The NanoGPT speedrun model, as trained in the nanogpt-fullbatch project.

The speedrun (modded-nanogpt) is a contest to train a small GPT as fast as possible. This is the model of its record
no. 360, without the n-gram embedding table. It has eleven layers; seven have attention and ten have a squared-ReLU MLP.
It differs from a standard transformer as follows:

* Each token embedding is mixed with the previous one ("smearing"). The normalized embedding x0 is added to most layers.
* In four layers, a per-token value embedding is added to the attention values. Each of these layers has its own table.
* In "paired" attention layers, each head also attends to the keys of a partner head. In "wide" layers, which have a
  longer sliding window, half of each key comes from the previous position.
* Gates (per-token scale factors) and mixing coefficients are computed from the residual stream by small MLPs, whose
  parameters are named `mudd_*`. After the last layer, saved activations are mixed into the stream once more.
* Logits are soft-capped.

Inputs use sequence packing, and each document starts with the token `config.document_begin`. Attention does not cross
document boundaries, but smearing and the key shift do. Parameters have the same names as in modded-nanogpt, and the
matrices of all layers are stacked into a few parameters ("banks"). Sources: github.com/KellerJordan/modded-nanogpt and
github.com/shawnghu/nanogpt-fullbatch.

Notation: T sequence length, C hidden size, V vocabulary size. The building blocks are in `speedrun.layers`.
"""

import math
from collections.abc import Callable
from itertools import pairwise

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.config.schema import SpeedrunConfig
from llama_c4.config.speedrun_layout import (
    ATTENTION_LAYERS,
    GATE_CHANNELS,
    NUM_GROUPS,
    NUM_HEADS,
    NUM_LAYERS,
    NUM_VALUE_EMBEDDINGS,
    UNUSED_MLP_INDEX,
    bank_lr_multipliers,
    choose_subsequence_length,
    head_sizes,
    parameter_shapes,
    receptive_field,
)
from llama_c4.model.language_model import LinearHeadModel
from llama_c4.model.ops.attention import CausalAttention, build_attention
from llama_c4.model.ops.cross_entropy import LossImpl, Softcap
from llama_c4.model.speedrun.layers import (
    ForwardContext,
    SavedActivations,
    apply_attention,
    apply_mlp,
    build_attention_inputs,
    precise_linear,
    rms_norm,
    select_gates,
)
from llama_c4.runtime.seeding import make_generator

LOGIT_SOFTCAP = Softcap(height=23.0, shift=5.0, width=7.5)
X0_GATES = {0: (0, 18), 1: (0, 19), 2: (0, 20), 4: (1, 6), 5: (1, 7), 7: (1, 8)}
"""Layer → (gate network, output index) of the gate on x0. Two small MLPs, gate networks 0 and 1, compute the gates."""
SKIP_GATE = 12
"""Output index, in gate network 1, of the gate on the skip connection from layer 3 to layer 6."""


class Speedrun(LinearHeadModel):
    """Speedrun language model. The constructor leaves parameters uninitialized; use `build_speedrun`.

    Args:
        attention: Attention implementation, as in `runtime.attention`.
        loss: Cross-entropy implementation used by `loss_sum`.
        dtype: Parameter dtype, float32 or float64.
        products: The dtype of matmuls under autocast. Defaults to `dtype`.
        recompute: Enables activation checkpointing.
    """

    softcap = LOGIT_SOFTCAP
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
        loss: LossImpl,
        device: torch.device | str = "cpu",
        dtype: torch.dtype = torch.float32,
        products: torch.dtype | None = None,
        recompute: bool = False,
    ) -> None:
        super().__init__()
        device = torch.device(device)
        head_size = config.hidden_size // NUM_HEADS
        self._config = config
        self.loss_impl = loss
        self.recompute = recompute
        self.uses_flex_attention = attention == "flex"
        self.banks = bank_lr_multipliers()
        self.attend: CausalAttention = build_attention(
            attention, device=device, dtype=products or dtype, head_size=head_size, masked=True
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
        x0 = F.embedding(tokens, self.lm_head.mT)  # [..., T, C]
        x0 = rms_norm(self._smear(x0))

        # `value_embeds` stacks four tables of V rows, so one look-up with offsets reads all of them.
        singleton_dims = (1,) * tokens.dim()
        tables = torch.arange(NUM_VALUE_EMBEDDINGS, device=tokens.device).view(-1, *singleton_dims)
        offsets = self.config.vocab_size * tables
        value_embeddings = F.embedding(tokens + offsets, self.value_embeds)  # [4, ..., T, C]

        saved = {f"ve {i}": embedding for i, embedding in enumerate(value_embeddings)}  # see `SavedActivations`
        saved["x0"] = x0
        saved["gates 0"] = self._gates(0, x0)
        context = self._build_context(tokens)

        x = x0
        for layer in range(NUM_LAYERS - 1):
            if layer == 4:
                saved["gates 1"] = self._gates(1, x)
            x = self.maybe_checkpoint(self._apply_layer, layer, x, dict(saved), context, is_pure=True)
            if layer in (3, 7):
                saved[f"c{layer}"] = x
        saved["c9"] = x

        x, saved["b10"] = self.maybe_checkpoint(self._apply_last_layer, x, dict(saved), context, is_pure=True)
        x = self.maybe_checkpoint(self._apply_final_mix, x, saved, is_pure=True)
        return rms_norm(x)

    def subsequence_length(self, length: int) -> int:
        return choose_subsequence_length(self.config, length)

    def hidden_by_subsequence(self, tokens: Tensor, hidden: Callable[[Tensor], Tensor]) -> Tensor:
        # Splitting is exact up to rounding: subsequences overlap by the receptive field, and RoPE is relative.
        length = tokens.shape[-1]
        subsequence_length = self.subsequence_length(length)
        if subsequence_length == length:
            return hidden(tokens)

        stride = subsequence_length - receptive_field(self.config)
        boundaries = (0, *range(subsequence_length, length, stride), length)
        outputs = []
        for start, end in pairwise(boundaries):
            # Run the whole subsequence that ends at `end`, and keep the positions from `start` on.
            subsequence = tokens[..., end - subsequence_length : end].clone(memory_format=torch.contiguous_format)
            states = hidden(subsequence)
            outputs.append(states[..., start - end :, :].clone())  # a CUDA graph would overwrite its output
        return torch.cat(outputs, dim=-2)

    def _smear(self, e: Tensor) -> Tensor:
        """Mix in the previous embedding: e_t + λ σ(gate · e_t) e_(t-1), where e_(t-1) is not yet smeared."""
        strength = self.scalars[2 * NUM_LAYERS]  # λ
        gate_logit = precise_linear(e[..., 1:, :GATE_CHANNELS], self.smear_gate)  # [..., T - 1, 1]
        gate = strength * torch.sigmoid(gate_logit)
        return torch.cat((e[..., :1, :], e[..., 1:, :] + gate * e[..., :-1, :]), dim=-2)

    def _gates(self, network: int, x: Tensor) -> Tensor:
        """Compute all 23 gates of gate network 0 or 1, [..., T, 23]."""
        hidden = F.gelu(precise_linear(x, self.mudd_gate_w1[network]))
        return self._mudd_gate_scale * precise_linear(hidden, self.mudd_gate_w2[network], self.mudd_gate_b2[network])

    def _coefficients(self, network: int, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the mixing coefficients [..., T, 14] and the hidden activations of the MLP that computes them."""
        hidden = F.gelu(precise_linear(x, self.mudd_w1[network]))
        return 0.1 * precise_linear(hidden, self.mudd_w2[network], self.mudd_b2[network]), hidden

    def _apply_layer(self, layer: int, x: Tensor, saved: SavedActivations, context: ForwardContext) -> Tensor:
        """Apply one of the layers 0 to 9 to the residual stream."""
        # Two scales each: for the attention, and for the MLP.
        residual_scales = context.resid_lambdas[2 * layer : 2 * layer + 2]
        output_scales = context.post_lambdas[2 * layer : 2 * layer + 2]

        if layer == 6:  # a skip connection from layer 3 replaces the attention
            skip_scale = torch.sigmoid(context.scalars[2 * NUM_LAYERS + 1])
            x = x + skip_scale * select_gates(saved, (1, SKIP_GATE)) * saved["c3"]
        else:
            attention_input = rms_norm(saved["c7"] if layer > 7 else x)
            x = residual_scales[0] * x
            if layer in ATTENTION_LAYERS:
                value_embedding = self._compute_value_embedding(layer, attention_input, saved)
                x = x + output_scales[0] * self._attention(layer, attention_input, value_embedding, saved, context)
            if layer in X0_GATES:
                x = x + select_gates(saved, X0_GATES[layer]) * saved["x0"]

        if layer == UNUSED_MLP_INDEX:
            return residual_scales[1] * x
        mlp_input = rms_norm(x)
        x = residual_scales[1] * x + output_scales[1] * apply_mlp(layer, mlp_input, context)
        if layer == 8:  # it has a second MLP, the last of the bank
            x = x + output_scales[1] * apply_mlp(NUM_LAYERS, mlp_input, context)
        return x

    def _apply_last_layer(self, x: Tensor, saved: SavedActivations, context: ForwardContext) -> tuple[Tensor, Tensor]:
        """Apply layer 10. Return the residual stream and the input of the layer's MLP."""
        coefficients = self._coefficients(0, x)[0]
        mu = coefficients.split(1, dim=-1)  # 14 times [..., T, 1]
        x0, c7 = saved["x0"], saved["c7"]
        mixed = mu[0] * x0 + mu[1] * c7 + mu[2] * x
        x = (1 + mu[5]) * x + mu[3] * x0 + mu[4] * c7

        first_half, second_half = saved["ve 3"].chunk(2, dim=-1)
        embedded = torch.cat((mu[6] * first_half, mu[7] * second_half), dim=-1)
        values = (embedded + mixed).unflatten(-1, (NUM_HEADS, -1))
        attended = self._attention(NUM_LAYERS - 1, rms_norm(c7), values, saved, context)
        x = mu[8] * x + mu[9] * attended + mu[10] * x0

        mlp_input = rms_norm(x)
        return mu[12] * x + mu[13] * apply_mlp(NUM_LAYERS - 1, mlp_input, context), mlp_input

    def _apply_final_mix(self, x: Tensor, saved: SavedActivations) -> Tensor:
        """Add ten saved activations to x, each weighted by one coefficient per group of adjacent channels."""
        names = ("x0", "c7", "c9", "ve 0", "c3", "ve 1", "ve 3", "ve 2", "b10")
        sources = [saved[name] for name in names]
        sources.append(rms_norm(saved["c7"]))

        shared, hidden = self._coefficients(1, x)
        group_weights = self.mudd_w2g[: len(sources)].flatten(0, 1)
        per_group = 0.1 * precise_linear(hidden, group_weights).unflatten(-1, (-1, NUM_GROUPS))
        coefficients = shared[..., : len(sources), None] + per_group  # [..., T, 10, 12]

        groups = x.unflatten(-1, (NUM_GROUPS, -1))
        for k, source in enumerate(sources):
            groups = groups + coefficients[..., k, :, None] * source.unflatten(-1, (NUM_GROUPS, -1))
        return groups.flatten(-2)

    def _compute_value_embedding(self, layer: int, attention_input: Tensor, saved: SavedActivations) -> Tensor | None:
        """Return the layer's gated value embedding, [..., T, 6, value size], or None if it has none."""
        table = ATTENTION_LAYERS[layer].value_embedding_index
        if table is None:
            return None
        embedded = saved[f"ve {table}"]
        gate_input = torch.cat([x[..., : GATE_CHANNELS // 2] for x in (attention_input, embedded)], dim=-1)
        gate = 2 * torch.sigmoid(precise_linear(gate_input, self.ve_gate_bank[table]))  # [..., T, 6]
        _, value_size = head_sizes(self.config, layer)
        return gate.unsqueeze(-1) * embedded.unflatten(-1, (NUM_HEADS, -1))[..., :value_size]

    def _attention(
        self, layer: int, x: Tensor, value_embedding: Tensor | None, saved: SavedActivations, context: ForwardContext
    ) -> Tensor:
        return apply_attention(layer, x, value_embedding, saved, context, config=self.config, attend=self.attend)

    def _build_context(self, tokens: Tensor) -> ForwardContext:
        dtype = torch.promote_types(self.lm_head.dtype, torch.float32)
        use_block_mask = self.uses_flex_attention and torch.compiler.is_compiling()
        return ForwardContext(
            build_attention_inputs(tokens, self.config, dtype=dtype, use_block_mask=use_block_mask),
            qk_weights=self.qk_bank.split(6),
            vo_weights=self.vo_bank.unbind(),
            mlp_weights=self.mlp_bank.flatten(0, 1).unbind(),
            scalars=self.scalars.unbind(),
            resid_lambdas=self.resid_lambdas.flatten().unbind(),
            post_lambdas=self.post_lambdas.flatten().unbind(),
        )


def build_speedrun(
    config: SpeedrunConfig,
    *,
    seed: int,
    device: torch.device | str,
    dtype: torch.dtype,
    attention: str,
    loss: LossImpl,
    products: torch.dtype | None = None,
    recompute: bool = False,
) -> Speedrun:
    """Build a speedrun model and initialize it from a seed, without touching the global RNG state.

    All weights, including unused ones, are drawn in float32 on CPU, one parameter at a time, so they do not depend on
    the device.
    """
    model = Speedrun(
        config, attention=attention, loss=loss, device=device, dtype=dtype, products=products, recompute=recompute
    )
    rng = make_generator(seed, "initial weights")
    with torch.no_grad():
        for name, p in model.named_parameters():
            p.copy_(_init_parameter(name, tuple(p.shape), config, rng))
    return model


def _init_parameter(name: str, shape: tuple[int, ...], config: SpeedrunConfig, rng: torch.Generator) -> Tensor:
    """Return the initial value of a parameter."""
    hidden_size = config.hidden_size
    normal_std = {"lm_head": 0.005, "value_embeds": 0.01}
    bounds = dict.fromkeys(("qk_bank", "vo_bank", "mlp_bank"), 0.5 * math.sqrt(3 / hidden_size))
    bounds |= dict.fromkeys(("mudd_w1", "mudd_gate_w1"), 1 / math.sqrt(hidden_size))
    if name in normal_std:
        return torch.empty(shape, dtype=torch.float32).normal_(0.0, normal_std[name], generator=rng)
    if name in bounds:
        weights = torch.empty(shape, dtype=torch.float32).uniform_(-bounds[name], bounds[name], generator=rng)
        if name == "mlp_bank":
            weights[:, 1] = 0  # down-projections
        return weights

    weights = torch.zeros(shape, dtype=torch.float64)
    match name:
        case "scalars":
            weights[: 2 * NUM_LAYERS] = torch.tensor((0.5, 1.0)).repeat(NUM_LAYERS)
            weights[2 * NUM_LAYERS + 1] = -1.5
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
            weights[1, SKIP_GATE] = 5.0
        case "_mudd_gate_scale":
            weights.fill_(0.1)
    return weights
