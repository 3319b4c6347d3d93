"""Translate a llama_c4 model config to the config.json of transformers' Llama, or of Qwen3 if it has QK-norm.

transformers 4 reads `rope_theta` and transformers 5 reads `rope_parameters`, so both are written.
"""

from __future__ import annotations

from typing import Any

from llama_c4.config.architecture import INIT_FIELDS, get_head_size, get_num_kv_heads
from llama_c4.config.fields import get_legacy_defaults
from llama_c4.config.formatting import format_value
from llama_c4.config.schema import LlamaConfig, RopeScalingConfig

# Document masking (`document_end`) gives the same logits if each input is a single document.
_EXPORTED_OPTIONS = ("document_end", "num_kv_heads", "head_dim", "tie_embeddings", "qk_norm", "rope_scaling")


def build_hf_config(config: LlamaConfig, *, dtype: str, eos_id: int | None) -> dict[str, Any]:
    """Build the content of config.json, with an explicit value for every field that affects the logits.

    Args:
        dtype: The torch name of the weights' dtype, such as `float32`.
        eos_id: The EOS token id, which is also used as BOS. None if there is no such token.
    """
    scaling = None if config.rope_scaling is None else _build_rope_scaling(config.rope_scaling)
    return {
        "architectures": ["Qwen3ForCausalLM" if config.qk_norm else "LlamaForCausalLM"],
        "model_type": "qwen3" if config.qk_norm else "llama",
        "vocab_size": config.vocab_size,
        "hidden_size": config.hidden_size,
        "intermediate_size": config.intermediate_size,
        "num_hidden_layers": config.num_layers,
        "num_attention_heads": config.num_heads,
        "num_key_value_heads": get_num_kv_heads(config),
        "head_dim": get_head_size(config),
        "max_position_embeddings": config.context_length,
        "rms_norm_eps": config.norm_eps,
        "rope_theta": config.rope_theta,
        "rope_scaling": scaling,
        "rope_parameters": {"rope_type": "default", "rope_theta": config.rope_theta, **(scaling or {})},
        "initializer_range": config.init_std,
        "tie_word_embeddings": config.tie_embeddings,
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


def _build_rope_scaling(scaling: RopeScalingConfig) -> dict[str, Any]:
    fields = {
        "rope_type": scaling.type,
        "factor": scaling.factor,
        "low_freq_factor": scaling.low_freq_factor,
        "high_freq_factor": scaling.high_freq_factor,
        "original_max_position_embeddings": scaling.original_context_length,
    }
    return {name: value for name, value in fields.items() if value is not None}


def list_unsupported_settings(config: LlamaConfig) -> list[str]:
    """List the enabled architecture options that change the logits and that transformers' Llama does not have."""
    defaults = {
        key.removeprefix("model."): default
        for key, default in get_legacy_defaults().items()  # values from before each option existed, i.e. a plain Llama
        if key.startswith("model.") and key.removeprefix("model.") not in INIT_FIELDS
    }
    values = {name: getattr(config, name) for name in defaults if name.partition(".")[0] not in _EXPORTED_OPTIONS}
    unsupported = [f"model.{name}={format_value(value)}" for name, value in values.items() if value != defaults[name]]
    if config.hidden_size % config.num_heads and not config.qk_norm:
        unsupported.append(f"model.num_heads={config.num_heads}, which does not divide model.hidden_size")
    return unsupported
