"""The work of one run, including its validations, and its published throughput on a GH200. Does not import torch."""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path

from llama_c4.config.errors import DataError
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.data.cache import read_manifest
from llama_c4.model.family import get_family
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.checks.preparation_cost import estimate_validation_tokens

GH200_THROUGHPUTS = {153_878_400: 1_756_000, 353_958_912: 871_826, 659_731_200: 508_930}
"""FLOPs per token → tokens per second that tiny-llm has published for the 20M, 50M and 90M models on one GH200.

They are for compiled training with AdamW in bfloat16.
"""
FORWARD_SHARE = 1 / 3
"""The FLOPs of a forward pass, relative to a forward and a backward pass."""


def estimate_gh200_throughput(config: RunConfig) -> float:
    """Estimate the tokens per second on one GH200, at the FLOP/s of the published model that is closest in size."""
    flops = get_family(config.model).flops_per_token
    published_flops = min(GH200_THROUGHPUTS, key=lambda other: abs(math.log(other / flops)))
    return GH200_THROUGHPUTS[published_flops] * published_flops / flops


def read_validation_size(config: RunConfig) -> int | None:
    """Return the tokens of the validation split, or None if only the preparation of the cache would show them."""
    with suppress(DataError):  # the checks of the runs report an unusable cache
        return int(read_manifest(Path(config.data.cache_dir))["splits"]["validation"]["tokens"])
    return estimate_validation_tokens(config.data)


def count_validated_tokens(config: RunConfig, split_tokens: int | None) -> int:
    """Count the tokens of all of a run's evaluations: one per virtual epoch, and the full validation.

    Args:
        split_tokens: The size of the validation split; None omits the full validation.
    """
    evaluation = config.evaluation
    subset_tokens = evaluation.subset_blocks * (evaluation.context_length or config.model.context_length)
    epoch_tokens = min(subset_tokens, split_tokens or subset_tokens)
    if evaluation.sampled_train_tokens is not None:
        sample_tokens = (evaluation.sample_blocks or evaluation.subset_blocks) * config.model.context_length
        epoch_tokens += min(sample_tokens, evaluation.sampled_train_tokens)
    tokens = build_run_plan(config).num_epochs * epoch_tokens
    if evaluation.full_at_end:
        tokens += split_tokens or 0
    return tokens * _count_validated_models(config)


def _count_validated_models(config: RunConfig) -> int:
    workers = num_workers(config.topology)
    if workers is None:
        return 1
    if config.topology.has_independent_workers:
        return workers
    return 1 + workers if config.evaluation.per_worker is True else 1
