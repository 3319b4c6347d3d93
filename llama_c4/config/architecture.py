"""Access model settings that differ between the architectures. Does not import torch."""

from __future__ import annotations

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import CustomModelConfig, LlamaConfig, ModelConfig, SpeedrunConfig


def get_document_token(model: ModelConfig) -> int | None:
    """Return the id of the token that separates documents for attention masking, or None without document masking."""
    if isinstance(model, CustomModelConfig):
        return None
    return model.document_begin if isinstance(model, SpeedrunConfig) else model.document_end


def require_llama(model: ModelConfig, purpose: str, *, hint: str = "Use a Llama, such as model=20m") -> LlamaConfig:
    """Return the model config if it describes a Llama.

    Args:
        model: The model config.
        purpose: The feature that needs a Llama, such as `the transformers format`.
        hint: The fix to suggest, as a sentence without its period.

    Raises:
        ConfigError: The model has another architecture.
    """
    if not isinstance(model, LlamaConfig):
        raise ConfigError(f"model.name={model.name}: {purpose} supports only Llama models. {hint}.")
    return model
