"""The work of one run, including its validations, and its published throughput on a GH200. Does not import torch."""

import math
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from llama_c4.config.errors import DataError
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.data.cache import read_manifest
from llama_c4.model.family import get_family
from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.checks.preparation_cost import estimate_validation_tokens


class PublishedRate(NamedTuple):
    flops_per_token: int
    batch_tokens: int
    tokens_per_second: int


GH200_RATES = (
    PublishedRate(153_878_400, 128 * 1024, 1_756_000),
    PublishedRate(353_958_912, 32 * 1024, 871_826),
    PublishedRate(659_731_200, 32 * 1024, 508_930),
)
"""The throughputs that tiny-llm has published for the 20M, 50M and 90M models on one GH200.

They are for compiled training with AdamW in bfloat16. Its 20M sweep with small batches reached only 512,000 tokens/s.
"""
FORWARD_SHARE = 1 / 3
"""The FLOPs of a forward pass, relative to a forward and a backward pass."""


def estimate_gh200_throughput(config: RunConfig) -> float:
    """Estimate the tokens per second on one GH200, at the FLOP/s of the published model that is closest in size."""
    published = _find_closest_rate(config)
    return published.tokens_per_second * published.flops_per_token / get_family(config.model).flops_per_token


def is_below_published_batch(config: RunConfig) -> bool:
    """Check whether each GPU gets fewer tokens per update than `estimate_gh200_throughput` assumes."""
    return config.training.batch_tokens / config.runtime.processes < _find_closest_rate(config).batch_tokens


def _find_closest_rate(config: RunConfig) -> PublishedRate:
    flops = get_family(config.model).flops_per_token
    return min(GH200_RATES, key=lambda rate: abs(math.log(rate.flops_per_token / flops)))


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
