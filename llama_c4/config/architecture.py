"""Count the parameters that a budget refers to, and derive and check a Llama's settings. Does not import torch."""

import math
from collections.abc import Iterator

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import LlamaConfig, ModelConfig, SpeedrunConfig
from llama_c4.config.speedrun_layout import parameter_shapes


def get_head_size(model: LlamaConfig) -> int:
    """Return the size of an attention head: `head_dim`, or by default hidden_size / num_heads."""
    return model.head_dim or model.hidden_size // model.num_heads


def get_num_kv_heads(model: LlamaConfig) -> int:
    """Return the number of key and value heads: `num_kv_heads`, or by default one per query head."""
    return model.num_kv_heads or model.num_heads


def count_budget_parameters(model: ModelConfig) -> int:
    """Count the parameters that `training.tokens_per_parameter` multiplies.

    A Llama and its subclasses count no untied head and no QK-norm scales, so that neither changes the training data.

    Raises:
        ConfigError: Composition did not run a custom model's code.
    """
    if isinstance(model, LlamaConfig):
        attention_size = (model.num_heads + get_num_kv_heads(model)) * get_head_size(model)
        vectors_per_layer = 2 * attention_size + 3 * model.intermediate_size + 2
        return (model.vocab_size + model.num_layers * vectors_per_layer + 1) * model.hidden_size
    if isinstance(model, SpeedrunConfig):
        return sum(math.prod(shape) for shape in parameter_shapes(model).values())
    if model.num_parameters is None:
        raise ConfigError(f"model._target_={model.class_path}: the config does not record the parameter count.")
    return model.num_parameters


def check_attention_settings(model: LlamaConfig) -> Iterator[str]:
    """Yield an error for each inconsistency among a Llama's attention heads and RoPE scaling."""
    hidden, heads = model.hidden_size, model.num_heads
    if model.head_dim is None and hidden % (2 * heads):
        nearest = "" if hidden % 2 else _format_nearest_divisors(hidden // 2, heads)
        hint = f"model.num_heads to one of {nearest}" if nearest else "an even model.hidden_size"
        yield (
            f"model.num_heads={heads}: must divide model.hidden_size={hidden} into heads of even size, because RoPE "
            f"rotates pairs of channels. Set {hint}."
        )
    kv_heads = get_num_kv_heads(model)
    if heads % kv_heads:
        yield (
            f"model.num_kv_heads={kv_heads}: must divide model.num_heads={heads}, because each key and value head "
            f"serves equally many query heads. Use one of {_format_nearest_divisors(heads, kv_heads) or 1}."
        )

    scaling = model.rope_scaling
    if scaling is None:
        return
    for name, example in {"low_freq_factor": 1, "high_freq_factor": 4, "original_context_length": 8192}.items():
        key = f"model.rope_scaling.{name}"
        value = getattr(scaling, name)
        if scaling.type == "llama3" and value is None:
            yield f"model.rope_scaling.type=llama3 needs {key}. Llama 3.1 uses {key}={example}."
        elif scaling.type != "llama3" and value is not None:
            yield f"{key}={value} has no effect with model.rope_scaling.type={scaling.type}. Set {key}=null."
    low, high = scaling.low_freq_factor, scaling.high_freq_factor
    if low is not None and high is not None and low >= high:
        yield (
            f"model.rope_scaling.low_freq_factor={low}: must be less than model.rope_scaling.high_freq_factor={high}. "
            "Llama 3.1 uses 1 and 4."
        )


def _format_nearest_divisors(number: int, value: int) -> str:
    """List the three divisors of `number` that are nearest to `value`; empty if `number` is too large to search."""
    if number > 500_000:
        return ""
    divisors = [d for d in range(1, number + 1) if number % d == 0]
    nearest = sorted(divisors, key=lambda d: abs(d - value))[:3]
    return ", ".join(str(d) for d in sorted(nearest))


def require_llama(model: ModelConfig, purpose: str, *, hint: str = "Use a Llama, such as model=20m") -> LlamaConfig:
    """Return the model config if it describes the built-in Llama, and not a subclass.

    Args:
        model: The model config.
        purpose: The feature that needs a Llama, such as `the transformers format`.
        hint: The fix to suggest, as a sentence without its period.

    Raises:
        ConfigError: The model has another architecture.
    """
    if model.name != "llama":
        supported = "the built-in Llama" if isinstance(model, LlamaConfig) else "Llama models"
        raise ConfigError(f"model.name={model.name}: {purpose} supports only {supported}. {hint}.")
    return model
