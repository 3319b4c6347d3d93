"""Describe a causal language model that our Llama cannot represent, as a custom model that transformers builds.

Its settings hold the fields of its config.json, so a run needs neither its source nor the network. The fields may come
from a stranger. They are accepted only if they can select nothing but an architecture of the installed transformers.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from llama_c4.config.pretrained.config_json import IGNORE_KEY, FieldReader, ModelDescription
from llama_c4.config.schema import CustomModelConfig, ModelConfig

CAUSAL_LM_TARGET = "llama_c4.model.transformers_lm.causal_lm"
DEFAULT_MAX_LENGTH = 2048
"""The longest sequence for a model whose config.json states no limit, such as BLOOM or Mamba."""
FINITE_INFINITY = 1e38
"""Settings must be finite. Mamba-2 has an infinite upper bound, which float32 cannot distinguish from this one."""
NESTED_CONFIGS = frozenset({"attn_config", "ffn_config"})
"""The nested configs that describe a part of a layer. Any other may select a further model."""
_LENGTH_FIELDS = ("max_position_embeddings", "n_positions", "max_seq_len")
_DROPPED = re.compile(
    r"_.*|transformers.*|name_or_path|(torch_)?dtype|use_cache|\w+_implementation|gradient_checkpointing|return_dict"
    r"|output_(attentions|hidden_states)|task_specific_params|id2label|label2id"
)
"""Provenance, and options of transformers that do not change the logits."""
_UNSAFE_NAME = re.compile(
    r"^_|\W|auto_map|attribute_map|sub_configs|custom_pipelines|remote_code|implementation|quantization|fusion_config"
)
_UNSAFE_TEXT = re.compile(r"[/\\]|\$\{")  # a repository, a path or an OmegaConf resolver


def describe_causal_lm(
    fields: Mapping[str, Any], generation: Mapping[str, Any], *, source: str, ignored: Collection[str] = ()
) -> ModelDescription:
    """Describe a model without importing transformers. The arguments and errors are those of `translate_config`."""
    kept = _drop_unused_fields(fields, ignored)
    finite_json = re.sub(r'\{"__float__": "Infinity"\}|\bInfinity\b', str(FINITE_INFINITY), json.dumps(kept))
    kept = json.loads(finite_json)

    errors: list[str] = []
    reader = FieldReader(fields, errors)
    if fields.get("quantization_config"):
        reader.reject("quantization_config", "quantized weights are not supported; use the unquantized model")
    for name in sorted(set(list_unsafe_fields(kept)) - {"quantization_config"}):
        hint = f"if transformers' own {fields['model_type']} does not need it, add '{IGNORE_KEY}=[{name}]'"
        reader.reject(name, f"it may name code or files, which are never loaded; {hint}")
    if fields.get("is_encoder_decoder"):
        reader.reject("is_encoder_decoder", "expected a decoder-only model")
    elif not re.search("CausalLM|LMHead", str(kept.get("architectures") or "CausalLM")):
        reader.reject("architectures", "expected a causal language model, such as …ForCausalLM")
    vocab_size = reader.read_count("vocab_size")
    bos_id, eos_ids = reader.read_special_ids(generation, vocab_size)
    reader.raise_errors(source)

    settings = {"name": "custom", "class_path": CAUSAL_LM_TARGET, "init_args": {"config": kept}}
    return ModelDescription(
        # Without a version, these settings would be read as those of a run before 0.9.
        settings=settings | {"vocab_size": vocab_size, "param_roles_version": 2},
        max_context_length=get_length_limit(kept)[1],
        bos_id=bos_id,
        eos_ids=eos_ids,
    )


def _drop_unused_fields(fields: Mapping[str, Any], ignored: Collection[str] = ()) -> dict[str, Any]:
    """Drop the ignored fields, and fields that do not change the logits."""
    kept = {name: value for name, value in fields.items() if not _DROPPED.fullmatch(name) and name not in ignored}
    # The remaining fields are part of a run's identity, so change only those that would be rejected.
    for name in list(list_unsafe_fields(kept)):
        if name == "prefix":  # a prompt for transformers' pipelines; OPT's "</s>" looks like a path
            del kept[name]
        elif name in NESTED_CONFIGS and isinstance(kept[name], Mapping):
            kept[name] = _drop_unused_fields(kept[name])
    return kept


def list_unsafe_fields(fields: Mapping[str, Any]) -> Iterator[str]:
    """Yield the fields with which transformers or Hydra might load code, kernels or files. Null selects nothing."""

    def is_unsafe(value: Any) -> bool:
        if isinstance(value, Mapping):
            return any(True for _ in list_unsafe_fields(value))
        if isinstance(value, list | tuple):
            return any(is_unsafe(item) for item in value)
        return bool(_UNSAFE_TEXT.search(str(value)))

    for name, value in fields.items():
        may_take_effect = value is not None or str(name).startswith("_")
        if is_unsafe(value) or (_UNSAFE_NAME.search(str(name)) and may_take_effect):
            yield name


def get_length_limit(fields: Mapping[str, Any]) -> tuple[str, int]:
    """Return the field that limits the sequence length, and its value."""
    for name in _LENGTH_FIELDS:
        value = fields.get(name)
        if type(value) is int and value > 0:
            return name, value
    return _LENGTH_FIELDS[0], DEFAULT_MAX_LENGTH


def get_causal_lm_fields(model: ModelConfig) -> dict[str, Any] | None:
    """Return a model's config.json fields if building it runs only llama_c4 and the installed transformers."""
    if not isinstance(model, CustomModelConfig) or model.class_path != CAUSAL_LM_TARGET:
        return None
    fields = model.init_args.get("config")
    is_plain = len(model.init_args) == 1 and isinstance(fields, dict) and not list(list_unsafe_fields(fields))
    return fields if is_plain else None
