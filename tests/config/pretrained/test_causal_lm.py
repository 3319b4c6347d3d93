"""The fields of a config.json that become the settings of a model that transformers builds."""

from typing import Any

import pytest

from llama_c4.config.errors import CheckpointError
from llama_c4.config.pretrained.causal_lm import describe_causal_lm

OPT_125M = {
    "_name_or_path": "facebook/opt-125m", "activation_dropout": 0.0, "activation_function": "relu",
    "architectures": ["OPTForCausalLM"], "attention_dropout": 0.0, "bos_token_id": 2, "do_layer_norm_before": True,
    "dropout": 0.1, "eos_token_id": 2, "ffn_dim": 3072, "hidden_size": 768, "init_std": 0.02, "layerdrop": 0.0,
    "max_position_embeddings": 2048, "model_type": "opt", "num_attention_heads": 12, "num_hidden_layers": 12,
    "pad_token_id": 1, "prefix": "</s>", "torch_dtype": "float16", "transformers_version": "4.21.0.dev0",
    "use_cache": True, "vocab_size": 50272, "word_embed_proj_dim": 768,
}  # fmt: skip
MPT = {"model_type": "mpt", "vocab_size": 8}


def read_kept_fields(fields: dict[str, Any]) -> dict[str, Any]:
    return describe_causal_lm(fields, {}, source="model").settings["init_args"]["config"]


def test_published_config_of_opt_is_accepted() -> None:
    dropped = OPT_125M.keys() - read_kept_fields(OPT_125M).keys()
    assert dropped == {"_name_or_path", "prefix", "torch_dtype", "transformers_version", "use_cache"}


def test_provenance_in_a_nested_config_is_dropped() -> None:
    kept = read_kept_fields(MPT | {"attn_config": {"_name_or_path": "", "alibi": True}})
    assert kept["attn_config"] == {"alibi": True}


def test_nested_config_that_names_code_is_rejected() -> None:
    with pytest.raises(CheckpointError, match="attn_config="):
        read_kept_fields(MPT | {"attn_config": {"auto_map": {"AutoConfig": "mine.Config"}}})


def test_safe_fields_stay_in_the_run_identity() -> None:
    fields = MPT | {"prefix": None, "attn_config": {"alibi": True, "torch_dtype": "float32"}}
    assert read_kept_fields(fields) == fields
