"""Reject a config.json that the installed transformers would misread, because its other major version wrote it.

transformers accepts fields that it does not know, and uses defaults for those that it misses. Where that changes a
shape, the weights do not load. This module covers the fields that change only the logits.

The fields are not translated, because a run that started with a misread field would resume as another model.
"""

import inspect
import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from llama_c4.config.dotted_keys import flatten_keys
from llama_c4.config.errors import ConfigError
from llama_c4.config.pretrained.causal_lm import FINITE_INFINITY

_CONSTANTS_OF_VERSION_4 = {
    "is_causal": True,
    "use_bidirectional_attention": False,
    "time_step_limit": [0.0, FINITE_INFINITY],
    "swiglu_limit": 7.0,
    "swiglu_alpha": 1.702,
}
"""Fields of version 5 → the value that version 4 uses, unless the architecture's config class has the field."""
_LOST_ROPE_BASES = {"olmo3": "rope_theta", "dbrx": "attn_config.rope_theta"}
"""Model type → version 4's field for the RoPE base of all layers, which version 5 may fail to convert."""


class _Reading(NamedTuple):
    """A field's value in config.json, and the value that transformers would use."""

    key: str
    saved: Any
    used: Any


def check_fields_are_used(fields: Mapping[str, Any], hf_config: Any, version: str) -> None:
    """Raise ConfigError if `hf_config`, which this version of transformers built from `fields`, is another model."""
    if version.startswith("4."):
        readings = _read_with_version_4(fields, hf_config)
        packages = "'transformers>=5'"
    else:
        readings = _read_with_version_5(fields, hf_config)
        packages = "'transformers>=4.57,<5' datasets"  # both must accept the older huggingface-hub
    for key, saved, used in readings:
        if saved is not None and saved != used:
            raise ConfigError(
                f"model.config.{key}={json.dumps(saved)}: transformers {version} would use {json.dumps(used)} instead, "
                f"because this field is in the format of another major version. Run: pip install {packages}"
            )


def _read_with_version_4(fields: Mapping[str, Any], hf_config: Any) -> Iterator[_Reading]:
    # Version 5 stores either one set of RoPE parameters, or one for each layer type.
    rope_fields = flatten_keys({"rope_parameters": fields.get("rope_parameters") or None})
    for key, saved in rope_fields.items():
        rope = _collect_rope_of_version_4(hf_config, is_sliding=".sliding_attention." in key)
        name = key.rpartition(".")[2]
        yield _Reading(key, saved, rope.get(name))

    known_fields = inspect.signature(type(hf_config)).parameters
    for name, constant in _CONSTANTS_OF_VERSION_4.items():
        if name not in known_fields:
            yield _Reading(name, fields.get(name), constant)


def _collect_rope_of_version_4(hf_config: Any, *, is_sliding: bool) -> dict[str, Any]:
    """Collect the RoPE settings that version 4 uses for a layer type, under the names of version 5."""
    attention_config = getattr(hf_config, "attn_config", hf_config)
    base = getattr(attention_config, "rope_theta", None)
    scaling = getattr(hf_config, "rope_scaling", None) or {}
    if is_sliding:  # Gemma 3 and OLMo 3 scale only the layers with full attention
        base = getattr(hf_config, "rope_local_base_freq", base)
        scaling = {}
    rope_type = scaling.get("rope_type", scaling.get("type", "default"))
    return {
        **scaling,
        "type": rope_type,
        "rope_type": rope_type,
        "rope_theta": base,
        "partial_rotary_factor": getattr(hf_config, "partial_rotary_factor", 1.0),
    }


def _read_with_version_5(fields: Mapping[str, Any], hf_config: Any) -> Iterator[_Reading]:
    key = _LOST_ROPE_BASES.get(fields["model_type"])
    if key is None or fields.get("rope_parameters"):
        return
    saved = flatten_keys(fields).get(key)
    for name, used in flatten_keys(hf_config.rope_parameters).items():
        if name.endswith("rope_theta"):
            yield _Reading(key, saved, used)
