"""Translate the config.json of a Hugging Face model to the `model.*` settings of the built-in Llama.

Every field is translated, known to have no effect on the logits, or rejected by name. An unknown field may belong to a
variant of the architecture, so it is rejected too, unless the user lists it in `IGNORE_KEY`. Absent fields have the
defaults of transformers.
"""

import json
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from llama_c4.config.errors import CheckpointError

IGNORE_KEY = "runtime.ignore_hf_fields"
_COMMON_DEFAULTS = {
    "vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32,
    "num_attention_heads": 32, "num_key_value_heads": None, "head_dim": None, "max_position_embeddings": 2048,
    "rms_norm_eps": 1e-6, "initializer_range": 0.02, "tie_word_embeddings": False, "attention_dropout": 0.0,
    "bos_token_id": 1, "eos_token_id": 2, "rope_theta": 10000.0, "rope_scaling": None, "rope_parameters": None,
    "sliding_window": None, "layer_types": None, "architectures": None,
}  # fmt: skip
DEFAULTS: dict[str, dict[str, Any]] = {
    "llama": _COMMON_DEFAULTS,
    "mistral": _COMMON_DEFAULTS | {
        "intermediate_size": 14336, "num_key_value_heads": 8, "max_position_embeddings": 131072, "sliding_window": 4096,
    },
    "qwen3": _COMMON_DEFAULTS | {
        "vocab_size": 151936, "intermediate_size": 22016, "num_key_value_heads": 32, "head_dim": 128,
        "max_position_embeddings": 32768, "bos_token_id": None, "eos_token_id": None, "sliding_window": 4096,
        "use_sliding_window": False, "max_window_layers": 28,
    },
}  # fmt: skip
"""Supported model type → the fields that are translated, with their defaults."""

_FIXED_VALUES: dict[str, tuple[Any, ...]] = {
    "hidden_act": ("silu", "swish"),
    "partial_rotary_factor": (1.0, None),
    "is_causal": (True, None),
    **dict.fromkeys(("dtype", "torch_dtype"), ("float32", "bfloat16", "float16", "float64", None)),
    **dict.fromkeys(
        ("attention_bias", "mlp_bias", "rope_interleaved", "is_encoder_decoder", "add_cross_attention"), (False, None)
    ),
    **dict.fromkeys(("pruned_heads", "quantization_config", "auto_map"), (None, {})),
}
"""Fields that are supported only with these values."""
_REASONS = {
    "quantization_config": "quantized weights are not supported; use the unquantized model",
    "auto_map": "the model needs its own code, which is never run",
}
_IGNORED_FIELDS = (
    # Provenance, and options of transformers that do not change the logits.
    "model_type", "transformers_version", "transformers.js_config", "is_llama_config", "_name_or_path", "name_or_path",
    "_commit_hash", "_from_model_config", "unsloth_version", "unsloth_fixed", "use_cache", "pretraining_tp",
    "gradient_checkpointing", "pad_token_id", "unk_token_id", "sep_token_id", "tokenizer_class", "attn_implementation",
    "_attn_implementation_autoset", "_flash_attn_2_enabled", "output_attentions", "output_hidden_states", "return_dict",
    "chunk_size_feed_forward", "torchscript", "use_bfloat16", "tf_legacy_loss", "is_decoder", "tie_encoder_decoder",
    "cross_attention_hidden_size", "decoder_start_token_id", "id2label", "label2id", "problem_type", "finetuning_task",
    "task_specific_params", "prefix", "max_sequence_length",
    # Defaults of `generate`, which older versions of transformers stored here.
    "max_length", "min_length", "do_sample", "early_stopping", "num_beams", "num_beam_groups", "diversity_penalty",
    "temperature", "top_k", "top_p", "typical_p", "repetition_penalty", "length_penalty", "no_repeat_ngram_size",
    "encoder_no_repeat_ngram_size", "bad_words_ids", "num_return_sequences", "output_scores", "return_dict_in_generate",
    "forced_bos_token_id", "forced_eos_token_id", "remove_invalid_values", "exponential_decay_length_penalty",
    "suppress_tokens", "begin_suppress_tokens",
)  # fmt: skip
_ROPE_FIELDS = {
    "default": (),
    "linear": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"),
}


@dataclass(frozen=True, kw_only=True)
class ModelDescription:
    """The content of a config.json.

    Attributes:
        settings: The `model.*` settings without their prefix, except for `context_length`.
        max_context_length: The longest supported sequence: `max_position_embeddings`, or a shorter sliding window.
        sliding_window: An attention window in tokens that the settings do not reproduce, or None.
        bos_id: The token that starts a text, or None.
        eos_ids: The tokens that end a text.
        attention_dropout: A dropout probability in training that the settings do not reproduce.
    """

    settings: Mapping[str, Any]
    max_context_length: int
    sliding_window: int | None = None
    bos_id: int | None
    eos_ids: tuple[int, ...]
    attention_dropout: float = 0.0


class FieldReader:
    """Reads typed values from a JSON object, and collects an error for each invalid value."""

    def __init__(self, values: Mapping[str, Any], errors: list[str], prefix: str = "") -> None:
        self.values = values
        self._errors = errors
        self._prefix = prefix

    def reject(self, name: str, reason: str) -> None:
        text = json.dumps(self.values.get(name))
        if len(text) > 60:
            text = text[:59] + "…"
        self._errors.append(f"{self._prefix}{name}={text}: {reason}")

    def read_count(self, name: str, if_null: int | None = None) -> int:
        value = if_null if self.values.get(name) is None else self.values[name]
        if type(value) is int and value > 0:
            return value
        self.reject(name, "expected an integer > 0")
        return 2**20  # lets the remaining checks run without consequential errors

    def read_number(self, name: str) -> float:
        value = self.values.get(name)
        if isinstance(value, int | float) and not isinstance(value, bool) and 0 < value < math.inf:
            return float(value)
        self.reject(name, "expected a number > 0")
        return 1.0

    def read_token_ids(self, name: str, vocab_size: int) -> tuple[int, ...]:
        value = self.values.get(name)
        if value is None:
            return ()
        ids = value if isinstance(value, list) else [value]
        if all(type(index) is int and 0 <= index < vocab_size for index in ids):
            return tuple(ids)
        self.reject(name, f"expected token ids from 0 to {vocab_size - 1}")
        return ()

    def read_special_ids(self, generation: Mapping[str, Any], vocab_size: int) -> tuple[int | None, tuple[int, ...]]:
        """Read the BOS id and the EOS ids, including those in the fields of generation_config.json."""
        bos_ids = self.read_token_ids("bos_token_id", vocab_size)
        if len(bos_ids) > 1:
            self.reject("bos_token_id", "expected a single token id")
        bos_id = bos_ids[0] if bos_ids else None

        generation_reader = FieldReader(generation, self._errors, "generation_config.json: ")
        eos_ids = self.read_token_ids("eos_token_id", vocab_size)
        eos_ids += generation_reader.read_token_ids("eos_token_id", vocab_size)
        return bos_id, tuple(dict.fromkeys(eos_ids))

    def raise_errors(self, source: str) -> None:
        if self._errors:
            heading = f"{source}: config.json describes a model that is not supported:"
            raise CheckpointError("\n  ".join([heading, *self._errors]))


def needs_transformers(fields: Mapping[str, Any]) -> bool:
    """Check whether a config.json selects an architecture or a feature that only transformers implements."""
    model_type = fields.get("model_type")
    if not isinstance(model_type, str):
        return False
    if model_type not in DEFAULTS:
        return True
    for name in ("hidden_act", "attention_bias", "mlp_bias"):
        if name in fields and fields[name] not in _FIXED_VALUES[name]:
            return True
    for name in ("rope_scaling", "rope_parameters"):
        rope = fields.get(name)
        if isinstance(rope, dict):
            rope_type = rope.get("rope_type", rope.get("type", "default"))
            if str(rope_type) not in _ROPE_FIELDS:
                return True
    return False


def translate_config(
    fields: Mapping[str, Any], generation: Mapping[str, Any], *, source: str, ignored: Collection[str] = ()
) -> ModelDescription:
    """Translate the fields of a config.json.

    Args:
        generation: The fields of generation_config.json, which may list further EOS tokens.
        source: The model's name in messages.
        ignored: Unknown fields to accept. A known field is checked even if it is listed.
    Raises:
        CheckpointError: The model is not supported. The message names every offending field.
    """
    model_type = fields.get("model_type")
    if not isinstance(model_type, str) or model_type not in DEFAULTS:
        raise CheckpointError(f"{source}: config.json has model_type={json.dumps(model_type)}. Name an architecture.")
    errors: list[str] = []
    values = DEFAULTS[model_type] | dict(fields)
    reader = FieldReader(values, errors)

    known = {*DEFAULTS[model_type], *_FIXED_VALUES, *_IGNORED_FIELDS}
    unknown = [name for name in fields if name not in known]
    for name, value in fields.items():
        if name in _FIXED_VALUES and value not in _FIXED_VALUES[name]:
            supported = " or ".join(json.dumps(choice) for choice in _FIXED_VALUES[name] if choice is not None)
            reader.reject(name, _REASONS.get(name, f"only {supported} is supported"))
        elif name in unknown and name not in ignored:
            hint = f"add '{IGNORE_KEY}=[{','.join(unknown)}]' (for `load`, ignore_hf_fields={unknown})"
            reader.reject(name, f"unknown field; if it does not affect the logits, {hint}")
    if str(values["architectures"] or "").lower() not in ("", f"['{model_type}forcausallm']"):
        reader.reject("architectures", f"expected {model_type.capitalize()}ForCausalLM")
    if not isinstance(values["tie_word_embeddings"], bool):
        reader.reject("tie_word_embeddings", "expected true or false")

    vocab_size = reader.read_count("vocab_size")
    hidden_size = reader.read_count("hidden_size")
    num_heads = reader.read_count("num_attention_heads")
    num_kv_heads = reader.read_count("num_key_value_heads", num_heads)
    head_dim = reader.read_count("head_dim", max(1, hidden_size // num_heads))
    if not errors and num_heads % num_kv_heads:
        reader.reject("num_key_value_heads", f"expected a divisor of num_attention_heads={num_heads}")
    if not errors and head_dim % 2:
        reader.reject("head_dim", f"RoPE needs heads of even size, but they have size {head_dim}")

    max_positions = reader.read_count("max_position_embeddings")
    settings = {
        "vocab_size": vocab_size,
        "num_layers": reader.read_count("num_hidden_layers"),
        "hidden_size": hidden_size,
        "num_heads": num_heads,
        "intermediate_size": reader.read_count("intermediate_size"),
        "norm_eps": reader.read_number("rms_norm_eps"),
        "init_std": reader.read_number("initializer_range"),
        "num_kv_heads": None if num_kv_heads == num_heads else num_kv_heads,
        "head_dim": None if head_dim * num_heads == hidden_size else head_dim,
        "tie_embeddings": values["tie_word_embeddings"],
        "qk_norm": model_type == "qwen3",
        **_translate_rope(fields, reader, errors, max_positions),
    }
    bos_id, eos_ids = reader.read_special_ids(generation, vocab_size)
    window = _read_window(reader)
    description = ModelDescription(
        settings=settings,
        max_context_length=min(max_positions, window or max_positions),
        sliding_window=window,
        bos_id=bos_id,
        eos_ids=eos_ids,
        attention_dropout=reader.read_number("attention_dropout") if values["attention_dropout"] else 0.0,
    )
    reader.raise_errors(source)
    return description


def _read_window(reader: FieldReader) -> int | None:
    """Return the sliding window, or None if no layer has one. Up to this length, attention is fully causal."""
    values = reader.values
    layer_types = values["layer_types"]
    kinds = ("full_attention", "sliding_attention")
    if layer_types is not None and not (isinstance(layer_types, list) and all(kind in kinds for kind in layer_types)):
        reader.reject("layer_types", f"expected a list of {' and '.join(kinds)}")
    if values["sliding_window"] is None or not values.get("use_sliding_window", True):
        return None
    return reader.read_count("sliding_window")


def _translate_rope(
    fields: Mapping[str, Any], reader: FieldReader, errors: list[str], max_positions: int
) -> dict[str, Any]:
    """Read `rope_theta` and `rope_scaling` (transformers 4) and `rope_parameters` (version 5), which must agree."""
    values = {"rope_theta": fields["rope_theta"]} if "rope_theta" in fields else {}
    prefix = ""
    for name in ("rope_scaling", "rope_parameters"):
        section = fields.get(name) or {}
        if not isinstance(section, dict):
            reader.reject(name, "expected an object or null")
            continue
        if section:
            prefix = f"{name}."
        for spelling, value in section.items():
            key = "rope_type" if spelling == "type" else spelling
            values.setdefault(key, value)  # the first occurrence counts
            if values[key] != value:
                reason = f"contradicts {key}={json.dumps(values[key])} elsewhere in the file; make them equal"
                FieldReader(section, errors, prefix).reject(spelling, reason)

    values = {"rope_theta": reader.values["rope_theta"], "rope_type": "default", **values}
    theta = FieldReader(values, errors).read_number("rope_theta")
    rope = FieldReader(values, errors, prefix)
    rope_type = str(values["rope_type"])
    if rope_type not in _ROPE_FIELDS:
        rope.reject("rope_type", f"expected one of {', '.join(_ROPE_FIELDS)}")
        return {}
    for key in sorted(values.keys() - {"rope_theta", "rope_type", *_ROPE_FIELDS[rope_type]}):
        has_no_effect = key == "partial_rotary_factor" and values[key] == 1.0
        if not has_no_effect:
            rope.reject(key, f"not supported with rope_type={rope_type}")
    if rope_type == "default":
        return {"rope_theta": theta, "rope_scaling": None}

    scaling: dict[str, Any] = {
        "type": rope_type,
        "factor": rope.read_number("factor"),
        "low_freq_factor": None,
        "high_freq_factor": None,
        "original_context_length": None,
    }
    if rope_type == "llama3":
        scaling["low_freq_factor"] = rope.read_number("low_freq_factor")
        scaling["high_freq_factor"] = rope.read_number("high_freq_factor")
        scaling["original_context_length"] = rope.read_count("original_max_position_embeddings", max_positions)
    return {"rope_theta": theta, "rope_scaling": scaling}
