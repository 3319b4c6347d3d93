"""Estimate the disk space and time of a token cache that is not prepared yet. Reads no data."""

from llama_c4.config.formatting import format_count, format_memory
from llama_c4.config.schema import DataConfig, RunConfig
from llama_c4.data.cache import get_token_dtype
from llama_c4.data.loading.shuffle_order import count_required_tokens
from llama_c4.data.sources.source import build_source
from llama_c4.run.checks.estimate import build_run_plan

C4_VALIDATION_TOKENS = 197_411_295
_TWO_CORE_TOKENS_PER_SECOND = 1.01e6
"""The measured rate of `prepare`; see "Tokenization and data loading" in docs/appendix/results.md."""
_MEASURED_VOCAB_SIZE = 32_000


def estimate_validation_tokens(data: DataConfig) -> int | None:
    """Estimate the size of the validation split, or return None if only its preparation would show it."""
    requested: int | None = getattr(data, "validation_tokens", None)
    if data.name == "c4":
        return min(requested or C4_VALIDATION_TOKENS, C4_VALIDATION_TOKENS)
    return requested


def describe_preparation_cost(config: RunConfig) -> str:
    """State what preparing a run's cache takes; empty if that depends on the size of the corpus."""
    data = config.data
    sequences = build_run_plan(config).total_sequences
    required = count_required_tokens(data, total_sequences=sequences, context_length=config.model.context_length)
    train_tokens = build_source(data).count_min_tokens(required)["train"]
    validation_tokens = estimate_validation_tokens(data)
    if train_tokens is None or validation_tokens is None:
        return ""

    tokens = train_tokens + validation_tokens
    disk = format_memory(tokens * get_token_dtype(config.model.vocab_size).itemsize)
    minutes = round(tokens / _TWO_CORE_TOKENS_PER_SECOND / 60)
    # The measured rate includes neither training a tokenizer nor the startup that dominates a small cache.
    if not _is_like_measurement(config) or minutes < 2:
        return f"The cache takes about {disk} of disk."
    return f"That takes about {disk} of disk, and {format_count(minutes, 'minute')} on two cores plus the download."


def _is_like_measurement(config: RunConfig) -> bool:
    data = config.data
    if data.name != "c4" or data.has_separate_sequences:
        return False
    return data.tokenizer != "train" and config.model.vocab_size == _MEASURED_VOCAB_SIZE
