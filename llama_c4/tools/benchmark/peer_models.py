"""Baseline implementations of the same Llama, loaded from a folder in the Hugging Face format.

Each function returns a module and its mean-loss function. Tokens and targets are [batch, length]. The models use
nothing from llama_c4 except the config.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional as F

from llama_c4.config.schema import LlamaConfig

Loss = Callable[[Tensor, Tensor], Tensor]
"""(tokens, targets) → mean loss, a scalar."""


def plain_torch(config: LlamaConfig, weights: Path) -> tuple[nn.Module, Loss]:
    """Build a tutorial-style PyTorch Llama, without chunking or hand-fused operations."""
    model = PlainLlama(config)
    saved = load_file(weights / "model.safetensors")
    saved.pop("lm_head.weight", None)  # tied
    state_dict = {}
    for name, tensor in saved.items():
        plain_name = name.removeprefix("model.").replace("self_attn.", "").replace("mlp.", "")
        state_dict[plain_name] = tensor
    model.load_state_dict(state_dict, strict=True)
    return model, lambda tokens, targets: F.cross_entropy(model(tokens).flatten(0, 1), targets.flatten())


def transformers(config: LlamaConfig, weights: Path) -> tuple[nn.Module, Loss]:
    """Load the transformers model, with float32 weights like ours and, as in its Trainer, without a KV cache."""
    from transformers import AutoModelForCausalLM

    model: Any = AutoModelForCausalLM.from_pretrained(weights, dtype="float32", use_cache=False).train()
    return model, lambda tokens, targets: model(input_ids=tokens, labels=tokens, shift_labels=targets).loss


def litgpt(config: LlamaConfig, weights: Path) -> tuple[nn.Module, Loss]:
    """Build `litgpt.GPT` with the chunked loss that litgpt trains with."""
    from litgpt import GPT, Config
    from litgpt.scripts.convert_hf_checkpoint import copy_weights_hf_llama
    from litgpt.utils import chunked_cross_entropy

    gpt_config = Config(
        block_size=config.context_length,
        n_layer=config.num_layers,
        n_embd=config.hidden_size,
        n_head=config.num_heads,
        vocab_size=config.vocab_size,
        padded_vocab_size=config.vocab_size,
        intermediate_size=config.intermediate_size,
        norm_class_name="RMSNorm",
        norm_eps=config.norm_eps,
        mlp_class_name="LLaMAMLP",
        rotary_percentage=1.0,
        rope_base=int(config.rope_theta),
        parallel_residual=False,
        bias=False,
    )
    model = GPT(gpt_config)
    state_dict: dict[str, Tensor] = {}
    copy_weights_hf_llama(gpt_config, {}, state_dict, load_file(weights / "model.safetensors"))
    model.load_state_dict(state_dict, strict=True)
    model.lm_head.weight = model.transformer.wte.weight
    return model, lambda tokens, targets: chunked_cross_entropy(model(tokens), targets)


class PlainLlama(nn.Module):
    """Llama with a tied output head, [batch, length] → [batch, length, vocabulary]."""

    def __init__(self, config: LlamaConfig) -> None:
        super().__init__()
        self.embed_tokens = nn.Embedding(config.vocab_size, config.hidden_size)
        self.layers = nn.ModuleList(PlainLayer(config) for _ in range(config.num_layers))
        self.norm = nn.RMSNorm(config.hidden_size, eps=config.norm_eps)
        head_size = config.hidden_size // config.num_heads
        frequencies = config.rope_theta ** -(torch.arange(0, head_size, 2) / head_size)
        angles = torch.outer(torch.arange(config.context_length), frequencies)
        angles = torch.cat((angles, angles), dim=-1)  # [T, head size]
        self.register_buffer("cos", angles.cos(), persistent=False)
        self.register_buffer("sin", angles.sin(), persistent=False)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed_tokens(tokens)
        for layer in self.layers:
            x = layer(x, self.cos, self.sin)
        return F.linear(self.norm(x), self.embed_tokens.weight)


class PlainLayer(nn.Module):
    """Pre-norm transformer block: attention with RoPE and a SwiGLU MLP, each with a residual connection."""

    def __init__(self, config: LlamaConfig) -> None:
        super().__init__()
        dim, ffn_dim = config.hidden_size, config.intermediate_size
        self.num_heads = config.num_heads
        self.input_layernorm = nn.RMSNorm(dim, eps=config.norm_eps)
        self.post_attention_layernorm = nn.RMSNorm(dim, eps=config.norm_eps)
        self.q_proj = nn.Linear(dim, dim, bias=False)
        self.k_proj = nn.Linear(dim, dim, bias=False)
        self.v_proj = nn.Linear(dim, dim, bias=False)
        self.o_proj = nn.Linear(dim, dim, bias=False)
        self.gate_proj = nn.Linear(dim, ffn_dim, bias=False)
        self.up_proj = nn.Linear(dim, ffn_dim, bias=False)
        self.down_proj = nn.Linear(ffn_dim, dim, bias=False)

    def forward(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        normed = self.input_layernorm(x)
        head_shape = (self.num_heads, -1)
        q = self.q_proj(normed).unflatten(-1, head_shape).transpose(1, 2)  # [B, heads, T, head size]
        k = self.k_proj(normed).unflatten(-1, head_shape).transpose(1, 2)
        v = self.v_proj(normed).unflatten(-1, head_shape).transpose(1, 2)
        q = q * cos + _rotate_half(q) * sin
        k = k * cos + _rotate_half(k) * sin
        x = x + self.o_proj(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))

        normed = self.post_attention_layernorm(x)
        return x + self.down_proj(F.silu(self.gate_proj(normed)) * self.up_proj(normed))


def _rotate_half(heads: Tensor) -> Tensor:
    first, second = heads.chunk(2, dim=-1)
    return torch.cat((-second, first), dim=-1)
