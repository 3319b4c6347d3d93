"""Translate a llama_c4 model config to the config.json of Hugging Face's Llama.

transformers 4 reads `rope_theta` and transformers 5 reads `rope_parameters`, so both are written.
"""

from __future__ import annotations

from typing import Any

from llama_c4.config.fields import get_legacy_defaults
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import LlamaConfig


def build_hf_config(config: LlamaConfig, *, dtype: str, eos_id: int | None) -> dict[str, Any]:
    """Build the content of config.json, with an explicit value for every field that affects the logits.

    Args:
        dtype: The torch name of the weights' dtype, such as `float32`.
        eos_id: The EOS token id, which is also used as BOS. None if there is no such token.
    """
    return {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "vocab_size": config.vocab_size,
        "hidden_size": config.hidden_size,
        "intermediate_size": config.intermediate_size,
        "num_hidden_layers": config.num_layers,
        "num_attention_heads": config.num_heads,
        "num_key_value_heads": config.num_heads,
        "head_dim": config.hidden_size // config.num_heads,
        "max_position_embeddings": config.context_length,
        "rms_norm_eps": config.norm_eps,
        "rope_theta": config.rope_theta,
        "rope_scaling": None,
        "rope_parameters": {"rope_type": "default", "rope_theta": config.rope_theta},
        "initializer_range": config.init_std,
        "tie_word_embeddings": True,
        "hidden_act": "silu",
        "attention_bias": False,
        "mlp_bias": False,
        "attention_dropout": 0.0,
        "use_cache": True,
        "bos_token_id": eos_id,
        "eos_token_id": eos_id,
        "pad_token_id": None,
        "dtype": dtype,
        "torch_dtype": dtype,
    }


def list_unsupported_settings(config: LlamaConfig) -> list[str]:
    """List the enabled architecture options that change the logits and that transformers' Llama does not have.

    Document masking is not listed: the Hugging Face model computes the same logits if each input is a single document.
    """
    defaults = {
        key.removeprefix("model."): default
        for key, default in get_legacy_defaults().items()  # values from before each option existed, i.e. a plain Llama
        if key.startswith("model.")
    }
    # `document_end` enables document masking.
    values = {name: getattr(config, name) for name in defaults if name != "document_end"}
    return [f"model.{name}={format_value(value)}" for name, value in values.items() if value != defaults[name]]
