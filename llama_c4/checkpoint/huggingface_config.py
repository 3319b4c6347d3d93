"""config.json of Hugging Face's Llama, written from our configuration.

transformers 4 reads `rope_theta`, transformers 5 reads `rope_parameters`; both are written.
"""

from __future__ import annotations

from typing import Any

from llama_c4.config.fields import added_settings
from llama_c4.config.formatting import show
from llama_c4.config.schema import LlamaConfig


def their_config(config: LlamaConfig, *, dtype: str, eos_id: int | None) -> dict[str, Any]:
    """The content of config.json, every field that changes a logit written out.

    Args:
        dtype: Of the weights, as torch spells it.
        eos_id: Id of the end token, which is the beginning token too; None where there is none.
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


def beyond_transformers(config: LlamaConfig) -> list[str]:
    """What of our configuration changes logits and has no place in theirs: every setting that Llama did not begin with.

    Documents that do not see each other are not among it: fed one document at a time, as it should be, their model
    computes the same.
    """
    added = {key.removeprefix("model."): before for key, before in added_settings().items() if key.startswith("model.")}
    found = {name: getattr(config, name) for name in added if name != "document_end"}
    return [f"model.{name}={show(value)}" for name, value in found.items() if value != added[name]]
