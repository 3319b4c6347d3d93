"""Prepare the token cache of a run. Does not import torch."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from omegaconf import DictConfig

from llama_c4.api.config import to_run_config
from llama_c4.config.errors import ConfigError, DataError
from llama_c4.config.schema import RunConfig
from llama_c4.runtime.process_state import library_call


@library_call()
def prepare(config: RunConfig | DictConfig) -> Path:
    """Make the token cache of a run, or check the one that is there; returns its folder.

    Raises:
        UserError: The corpus, the tokenizer or the cache that is there cannot be used.
    """
    config = to_run_config("prepare", config)
    run_preparation(config, verify=False)
    return Path(config.data.cache_dir)


def run_preparation(
    config: RunConfig, *, verify: bool, fixed_set: Path | None = None, overrides: Sequence[str] = ()
) -> int:
    """Prepare the token cache, or check the one that is there.

    Args:
        config: Of the run.
        verify: Hash every shard of the cache.
        fixed_set: Folder for the run's fixed set as files; one that holds it already is checked.
        overrides: What the configuration was composed of, for messages.
    Raises:
        ConfigError: Budget, epochs and batch do not fit, or there is no fixed set.
        DataError: The source, the tokenizer, an existing cache or the folder of the set cannot be used; or the cache,
            which is there then, does not hold the run's fixed set.
    """
    fixed_tokens = config.data.fixed_tokens
    if fixed_set is not None and fixed_tokens is None:
        raise ConfigError("--fixed-set: data.fixed_tokens=null, so there is no fixed set; set data.fixed_tokens")
    from llama_c4.config.schema import TokenFilesConfig
    from llama_c4.data.cache import describe_cache
    from llama_c4.data.cache_match import capacity_fault
    from llama_c4.data.cache_summary import summarize
    from llama_c4.data.fixed_set_files import SetRule, check_segments, make_fixed_set
    from llama_c4.data.loading.shuffle_order import tokens_needed
    from llama_c4.data.preparation.prepare import prepare
    from llama_c4.model.accounting import num_parameters
    from llama_c4.run.data_checks import preparation
    from llama_c4.training_plan import build_plan

    if isinstance(config.data, TokenFilesConfig) and config.data.files is not None:
        check_segments(Path(config.data.files).expanduser(), config.model)
    context_length = config.model.context_length
    # The budget alone, and not `plan_of`: what a run would be refused for besides is no fault of its tokens.
    plan = build_plan(config.training, num_parameters=num_parameters(config.model), context_length=context_length)
    cache = prepare(
        config.data,
        vocab_size=config.model.vocab_size,
        context_length=context_length,
        train_tokens_needed=tokens_needed(config.data, total_blocks=plan.total_blocks, context_length=context_length),
        verify=verify,
        progress=config.logging.progress != "off",
    )
    print(describe_cache(cache), flush=True)
    lines, warnings = summarize(cache, config.data)
    for line in lines:
        print(line, flush=True)
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr, flush=True)
    if fixed_tokens is not None:
        fault = capacity_fault(
            cache,
            config.data,
            needed_blocks=plan.total_blocks,
            context_length=context_length,
            command=partial(preparation, overrides),
        )
        if fault is not None:
            raise DataError(fault)
    if fixed_set is not None and fixed_tokens is not None:
        rule = SetRule.of(config.model, fixed_tokens=fixed_tokens)
        digest = make_fixed_set(fixed_set, cache, rule)
        print(f"{fixed_set}: {rule.num_rows} rows of {rule.context_length} targets, digest {digest}")
    return 0
