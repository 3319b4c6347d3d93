"""Translation of a Hugging Face config.json: every field is honoured or rejected by name."""

from typing import Any

import pytest

from llama_c4.config.errors import CheckpointError
from llama_c4.config.pretrained.config_json import DEFAULTS, ModelDescription, translate_config
from tests.config.pretrained.rope_scaling import LLAMA3_ROPE


def translate(model_type: str = "llama", **fields: Any) -> ModelDescription:
    return translate_config({"model_type": model_type, **fields}, {}, source="NAME")


@pytest.mark.slow
@pytest.mark.parametrize("model_type", DEFAULTS)
def test_absent_fields_have_the_defaults_of_transformers(model_type: str) -> None:
    transformers = pytest.importorskip("transformers")
    written = transformers.AutoConfig.for_model(model_type).to_dict()  # every field, including the generic ones
    assert translate_config(written, {}, source="NAME") == translate(model_type)


def test_epsilon_defaults_to_that_of_transformers_not_ours() -> None:
    assert translate().settings["norm_eps"] == 1e-6
    assert translate(rms_norm_eps=1e-5).settings["norm_eps"] == 1e-5


@pytest.mark.parametrize(
    "fields",
    [
        {"rope_theta": 500000, "rope_scaling": LLAMA3_ROPE},
        {"rope_parameters": {**LLAMA3_ROPE, "rope_theta": 5e5}},
        {"rope_theta": 5e5, "rope_scaling": {**LLAMA3_ROPE, "type": "llama3"}, "rope_parameters": LLAMA3_ROPE},
    ],
)
def test_both_spellings_of_rope_are_read(fields: dict[str, Any]) -> None:
    settings = translate(**fields).settings
    assert settings["rope_theta"] == 5e5
    assert list(settings["rope_scaling"].values()) == ["llama3", 32.0, 1.0, 4.0, 8192]


@pytest.mark.parametrize(
    ("model_type", "fields", "limit"),
    [
        ("mistral", {}, 4096),
        ("mistral", {"sliding_window": None}, 131072),
        ("mistral", {"max_position_embeddings": 100}, 100),
        ("qwen3", {"sliding_window": 64}, 32768),
        ("qwen3", {"sliding_window": 64, "use_sliding_window": True}, 64),
    ],
)
def test_a_sliding_window_limits_the_context(model_type: str, fields: dict[str, Any], limit: int) -> None:
    assert translate(model_type, **fields).max_context_length == limit


def test_eos_tokens_of_both_files_are_combined() -> None:
    fields = {"model_type": "llama", "eos_token_id": [7, 3]}
    assert translate_config(fields, {"eos_token_id": [3, 9]}, source="NAME").eos_ids == (7, 3, 9)


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"model_type": "qwen2"}, 'model_type="qwen2"'),
        ({"model_type": None}, "model_type=null"),
        ({"hidden_act": "gelu"}, 'hidden_act="gelu"'),
        ({"attention_bias": True}, "attention_bias=true"),
        ({"rope_interleaved": True}, "rope_interleaved=true"),
        ({"partial_rotary_factor": 0.5}, "partial_rotary_factor=0.5"),
        ({"rope_parameters": {"partial_rotary_factor": 0.5}}, "rope_parameters.partial_rotary_factor=0.5"),
        ({"rope_scaling": {"type": "yarn", "factor": 4}}, 'rope_scaling.rope_type="yarn"'),
        ({"rope_scaling": {"type": "linear"}}, "rope_scaling.factor=null"),
        ({"rope_scaling": "linear"}, 'rope_scaling="linear"'),
        ({"rope_theta": 5e5, "rope_parameters": {"rope_theta": 1e4}}, "contradicts rope_theta=500000.0"),
        ({"quantization_config": {"bits": 4}}, "quantization_config="),
        ({"auto_map": {"AutoModel": "modeling.Mine"}}, "auto_map="),
        ({"architectures": ["LlamaForSequenceClassification"]}, "architectures="),
        ({"torch_dtype": "int8"}, 'torch_dtype="int8"'),
        ({"embedding_multiplier": 12}, "embedding_multiplier=12: unknown field"),
        ({"num_key_value_heads": 5}, "num_key_value_heads=5"),
        ({"head_dim": 7}, "head_dim=7"),
        ({"hidden_size": "576"}, 'hidden_size="576"'),
        ({"rms_norm_eps": None}, "rms_norm_eps=null"),
        ({"tie_word_embeddings": "false"}, 'tie_word_embeddings="false"'),
        ({"eos_token_id": [2, 32000]}, "eos_token_id=[2, 32000]"),
    ],
)
def test_unsupported_fields_are_rejected_by_name(fields: dict[str, Any], named: str) -> None:
    with pytest.raises(CheckpointError) as caught:
        translate(**fields)
    assert named in str(caught.value) and str(caught.value).count("\n") <= 1


def test_all_offending_fields_are_listed_at_once() -> None:
    with pytest.raises(CheckpointError, match=r"(?s)mlp_bias=.*hidden_act=.*novelty="):
        translate(mlp_bias=True, hidden_act="relu", novelty=1)


def test_only_unknown_fields_can_be_ignored() -> None:
    fields = {"model_type": "llama", "novelty": 1}
    assert translate_config(fields, {}, source="NAME", ignored=["novelty"]) == translate()
    with pytest.raises(CheckpointError, match="mlp_bias"):
        translate_config(fields | {"mlp_bias": True}, {}, source="NAME", ignored=["novelty", "mlp_bias"])
