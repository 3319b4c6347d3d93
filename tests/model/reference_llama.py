"""Llama in float64, computed from its weights without its modules."""

import copy
import math

import numpy as np
import torch
from torch import Tensor

from llama_c4.config.schema import LlamaConfig
from llama_c4.data.cache import TokenCache
from llama_c4.model.llama import Llama
from llama_c4.model.ops.attention import build_layer_masks


def compute_frequency(config: LlamaConfig, pair: int, head_size: int) -> float:
    frequency, scaling = config.rope_theta ** (-2 * pair / head_size), config.rope_scaling
    if scaling is None:
        return frequency
    if scaling.type == "linear":
        return frequency / scaling.factor
    rotations = scaling.original_context_length / (2 * math.pi / frequency)
    if rotations > scaling.high_freq_factor:
        return frequency
    if rotations < scaling.low_freq_factor:
        return frequency / scaling.factor
    share = (rotations - scaling.low_freq_factor) / (scaling.high_freq_factor - scaling.low_freq_factor)
    return share * frequency + (1 - share) * frequency / scaling.factor


def reference_logits(model: Llama, tokens: Tensor) -> Tensor:
    """Compute the logits from the weights, one head at a time and with explicit rotation matrices.

    The attention may be wrapped in the how-to's gate.
    """
    config, length = model.config, tokens.shape[-1]
    weights = {name.removesuffix(".weight"): p for name, p in model.named_parameters()}
    weights = {name.replace("attention.attention", "attention"): p for name, p in weights.items()}
    size = config.head_dim or config.hidden_size // config.num_heads
    rotations = torch.zeros(length, size, size, dtype=torch.float64)
    for i in range(size // 2):
        j, angles = i + size // 2, torch.arange(length, dtype=torch.float64) * compute_frequency(config, i, size)
        rotations[:, i, i] = rotations[:, j, j] = angles.cos()
        rotations[:, i, j], rotations[:, j, i] = -angles.sin(), angles.sin()
    visible = torch.ones(length, length).tril().bool()
    if config.document_end is not None:
        visible = build_layer_masks(tokens, config)[0].squeeze(1)

    def norm(x: Tensor, name: str) -> Tensor:
        return x / ((x * x).mean(-1, keepdim=True) + config.norm_eps).sqrt() * weights[name]

    x = weights["embedding"][tokens]
    for layer in (f"layers.{i}" for i in range(config.num_layers)):
        u, heads = norm(x, f"{layer}.attention_norm"), []
        for h in range(config.num_heads):
            g = h // (config.num_heads // (config.num_kv_heads or config.num_heads))
            q, k, v = (
                u @ weights[f"{layer}.attention.{name}"][head * size : (head + 1) * size].T
                for name, head in (("wq", h), ("wk", g), ("wv", g))
            )
            if config.qk_norm:
                q, k = norm(q, f"{layer}.attention.q_norm"), norm(k, f"{layer}.attention.k_norm")
            q, k = (torch.einsum("tij,btj->bti", rotations, y) for y in (q, k))
            heads.append(torch.where(visible, q @ k.mT / size**0.5, -math.inf).softmax(-1) @ v)
        attended = torch.cat(heads, -1) @ weights[f"{layer}.attention.wo"].T
        if f"{layer}.attention.gate" in weights:
            attended = attended / (1 + (-u @ weights[f"{layer}.attention.gate"].T).exp())
        x = x + attended
        gate, up = (norm(x, f"{layer}.ffn_norm") @ weights[f"{layer}.ffn.{name}"].T for name in ("w_gate", "w_up"))
        x = x + (gate * gate.sigmoid() * up) @ weights[f"{layer}.ffn.w_down"].T
    return norm(x, "norm") @ weights["embedding" if config.tie_embeddings else "lm_head"].T


@torch.no_grad()
def compute_reference_loss(model: Llama, cache: TokenCache, *, length: int) -> float:
    """Compute the mean loss on a cache's whole validation split, cut into sequences of `length` tokens."""
    model = copy.deepcopy(model).double()
    ids = torch.from_numpy(cache.validation.read(0, cache.validation.num_tokens).astype(np.int64))
    losses = []
    for tokens, targets in zip(ids[:-1].split(length), ids[1:].split(length), strict=True):
        log_probabilities = reference_logits(model, tokens[None])[0].log_softmax(-1)
        losses.append(-log_probabilities[range(len(targets)), targets])
    return torch.cat(losses).mean().item()
