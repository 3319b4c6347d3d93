"""Check that a token cache suits a run: its source, tokenizer, vocabulary and token count."""

import math
from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import Any

from llama_c4.config.errors import DataError
from llama_c4.config.schema import DataConfig, EvaluationConfig, ModelConfig
from llama_c4.data.cache import TokenCache, is_extendable
from llama_c4.data.cache_differences import reject_differences
from llama_c4.data.loading.shuffle_order import GroupOrder, count_required_tokens
from llama_c4.data.sources.source import build_source
from llama_c4.data.tokenization.tokenizer import Tokenizer, find_id_difference, load_cached_tokenizer
from llama_c4.log import get_logger

logger = get_logger(__name__)

_COMPARED_TOKENS = 1 << 15


def check_cache(cache: TokenCache, data: DataConfig, *, vocab_size: int) -> None:
    """Check that a cache matches a data config.

    The check needs neither the network nor the corpus, so it runs before every training run. If a corpus or tokenizer
    path does not exist on this machine, it cannot be compared and is assumed to match.

    Raises:
        DataError: The corpus, tokenizer or vocabulary differs. The message lists the differences.
    """
    hint = f"To use the cache unchanged, pass data.cache_dir={cache.path} and leave these settings unset. "
    reject_differences(cache, compare_cache(cache, data, vocab_size=vocab_size), hint=hint)


def check_evaluation_splits(cache: TokenCache, evaluation: EvaluationConfig, *, context_length: int) -> None:
    """Raise DataError if the cache has too few tokens for a validation sequence or for the training sample."""
    split = cache.validation
    length = evaluation.context_length or context_length
    if not split.num_sequences(length):
        key = "model.context_length" if evaluation.context_length is None else "evaluation.context_length"
        raise DataError(
            f"{cache.path}: the validation split has {split.num_tokens} tokens, but one sequence needs "
            f"{key}={length} tokens plus one. Prepare more data.validation_tokens in another data.cache_dir, or "
            f"set evaluation.context_length={max(1, split.num_tokens - 1)} or less."
        )

    num_sampled = evaluation.sampled_train_tokens
    if num_sampled is not None and num_sampled // context_length > cache.train.num_sequences(context_length):
        raise DataError(
            f"evaluation.sampled_train_tokens={num_sampled}: exceeds the {cache.train.num_tokens} training tokens in "
            f"{cache.path}. Lower it, or prepare more data."
        )


def check_document_token(cache: TokenCache, model: ModelConfig) -> None:
    """Check that the model's document mask uses the token that separates the documents in the cache.

    Raises:
        DataError: The tokens differ, or the cache has no document separator token.
    """
    token = model.document_token
    if token is None or token == cache.eos_id:
        return
    key = "model.document_end" if model.document_begin is None else "model.document_begin"
    if cache.eos_id is None:
        problem = "has no document separator token"
        hint = f"Set {key}=null" if model.document_begin is None else "Use a text corpus"
    else:
        problem = f"separates documents with token {cache.eos_id}"
        hint = f"Set {key}={cache.eos_id}"
    raise DataError(f"{key}={token}, but data.cache_dir={cache.path} {problem}. {hint}.")


def check_same_ids(cache: TokenCache, tokenizer: Tokenizer, *, vocab_size: int, model: object) -> None:
    """Check that a model can read a cache that it was not trained on. The document separator is not compared.

    Args:
        cache: The token cache.
        tokenizer: The model's tokenizer.
        vocab_size: The model's vocabulary size.
        model: The model's path or Hub name, for messages.
    Raises:
        DataError: The cache's tokenizer gives other ids, or the cache has none and its ids evidently differ.
    """
    record = cache.manifest["tokenizer"]
    setting = f"data.cache_dir={cache.path}"
    hint = f"Prepare the text in another data.cache_dir with data.tokenizer={model}"
    if record is None:
        if cache.eos_id != tokenizer.eos_id:
            raise DataError(
                f"{setting}: the cache has no tokenizer, and its documents are not separated by the token "
                f"{tokenizer.eos_id} of {model}. {hint}"
            )
        logger.warning(f"{setting}: token files have no tokenizer; assuming that it is the tokenizer of {model}")
    else:
        cached = load_cached_tokenizer(cache.path, record)
        sample_length = min(cache.validation.num_tokens, _COMPARED_TOKENS)
        sample = cached.decode(cache.validation.read(0, sample_length))
        if difference := find_id_difference(cached, tokenizer, [sample.strip()]):
            raise DataError(f"{setting}: the tokenizers of the cache and of {model} differ: {difference}. {hint}")

    if cache.vocab_size > vocab_size:  # the additional ids may be padding or unused special tokens
        max_id = int(cache.validation.read(0, cache.validation.num_tokens).max())
        if max_id >= vocab_size:
            raise DataError(f"{setting}: the cache contains id {max_id}, but {model} has {vocab_size} tokens. {hint}")


def compare_cache(cache: TokenCache, data: DataConfig, *, vocab_size: int) -> list[str]:
    """List the differences between a cache and a data config, one per line; see `check_cache`."""
    return build_source(data, cache.layout).differences(cache, vocab_size=vocab_size)


def find_source_changes(cache: TokenCache, data: DataConfig) -> list[str]:
    """Describe each corpus or tokenizer that was edited since the cache was prepared, or is missing from a new path."""
    return build_source(data).find_changes(cache)


def find_capacity_error(
    cache: TokenCache,
    data: DataConfig,
    *,
    needed_sequences: int,
    context_length: int,
    num_workers: int = 1,
    budget: str = "training.total_tokens",
    budget_multiplier: Fraction | int = 1,
    command: Callable[[Mapping[str, Any]], str] | None = None,
    skipped_tokens: int = 0,
) -> str | None:
    """Check whether a cache has enough tokens for a run.

    Args:
        cache: The token cache.
        data: The data config, which sets the loader, the shuffle groups and the source.
        needed_sequences: Number of sequences that the entire run consumes.
        context_length: Tokens per sequence.
        num_workers: If the message suggests a smaller budget, its number of sequences is a multiple of this number.
        budget: The config key of the token budget, which the message suggests lowering. If another key must be unset
            first, the string starts with that `KEY=null` override.
        budget_multiplier: Ratio of the run's actual budget to the configured budget. The suggested value is divided by
            it.
        command: Formats the `prepare` command for this config with the given overrides.
        skipped_tokens: A branch's position in the data order. `needed_sequences` includes these tokens.
    Returns:
        An error message with the command that prepares enough tokens, or None if the cache is large enough.
    """
    if not cache.train.num_tokens:
        return (
            f"data.cache_dir={cache.path}: the cache has only validation text. Use it with `llama-c4 evaluate`, or "
            "prepare another data.cache_dir with training text in data.files."
        )

    if data.fixed_tokens is not None:
        needed_sequences = data.fixed_tokens // context_length
    sequences_per_pass = _count_sequences_per_pass(cache, data, context_length)
    usable_sequences = count_usable_sequences(cache, data, context_length)
    if needed_sequences <= usable_sequences:
        return None

    command = command or _format_generic_command
    required_tokens = count_required_tokens(data, total_sequences=needed_sequences, context_length=context_length)
    problem = (
        f"data.cache_dir={cache.path}: the run needs {needed_sequences} sequences of {context_length} tokens, but the "
        f"cache's {cache.train.num_tokens} training tokens provide {usable_sequences}"
    )
    if data.passes > 1:
        problem += f" with data.passes={data.passes}"
    if skipped_tokens:
        problem += f" (a branch skips the first {skipped_tokens} tokens, to continue at its parent's position)"

    suggested_sequences = usable_sequences - usable_sequences % num_workers
    suggested_budget = math.floor(suggested_sequences * context_length / budget_multiplier)
    reduce_hint = f"set {budget}={suggested_budget}"
    if data.fixed_tokens is not None:
        reduce_hint = f"set data.fixed_tokens={suggested_sequences * context_length}"
    alternative = f", or {reduce_hint}" if suggested_sequences else ""
    if skipped_tokens and suggested_sequences * context_length <= skipped_tokens:  # no budget would fit
        reduce_hint = "use training.init_from, which takes only the weights and starts at the first token"
        alternative = f", or {reduce_hint}"
    if not usable_sequences and cache.train.num_sequences(context_length) >= needed_sequences:
        alternative = ", or choose loader=v1, which does not need a full shard group"

    source = build_source(data)
    is_frozen = not cache.train.complete and not is_extendable(cache)
    if is_frozen or not source.is_extendable:
        overrides = {"data.train_tokens": required_tokens, "data.cache_dir": f"{cache.path}-{required_tokens}"}
        return (
            f"{problem}. Prepare a larger cache: `{command(overrides)}`, then train with that data.cache_dir and "
            f"data.train_tokens{alternative}"
        )
    if cache.train.complete:
        repeat_hint = ""
        if sequences_per_pass and data.fixed_tokens is None:
            needed_passes = -(-needed_sequences // sequences_per_pass)  # rounded up
            repeat_hint = f"set data.passes={needed_passes} to repeat the corpus, or "
        return f"{problem}, and the corpus is exhausted. Data is not repeated by default: {repeat_hint}{reduce_hint}"
    is_sized_by_budget = source.is_sized_by_budget and data.train_tokens is None
    prepare_command = command({} if is_sized_by_budget else {"data.train_tokens": required_tokens})
    return f"{problem}. Prepare more tokens: `{prepare_command}`{alternative}"


def _format_generic_command(changes: Mapping[str, Any]) -> str:
    overrides = [f"{key}={value}" for key, value in changes.items()]
    return " ".join(["llama-c4 prepare …", *overrides])


def count_usable_sequences(cache: TokenCache, data: DataConfig, context_length: int) -> int:
    """Count the sequences that a run can read, summed over all passes over the data (`data.passes`)."""
    passes = data.passes if data.fixed_tokens is None else 1
    return _count_sequences_per_pass(cache, data, context_length) * passes


def _count_sequences_per_pass(cache: TokenCache, data: DataConfig, context_length: int) -> int:
    if data.fixed_tokens is not None or data.loader == "v1" or data.shuffle_group_size is None:
        return cache.train.num_sequences(context_length)
    order = GroupOrder(cache.train, group_size=data.shuffle_group_size, context_length=context_length, seed=None)
    return order.capacity
