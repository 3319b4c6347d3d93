"""Convert the budget and the evaluation interval to tokens, and resolve `training.epoch_boundary=auto`.

`auto` gives whole batches, except in the published recipes. It counts as `exact` wherever both give the same batches,
so that one training has one identity.
"""

import math
from fractions import Fraction
from functools import cache

from llama_c4.config.architecture import count_budget_parameters
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig, TrainingConfig

BOUNDARY_KEY = "training.epoch_boundary"
EXACT_BOUNDARY = f"{BOUNDARY_KEY}=exact"
MAX_EPOCHS = 1_000_000
"""Limit on the number of virtual epochs. It catches a typo in the budget before the boundaries are allocated."""
_PUBLISHED_INTERVALS = (10_201_760, 10_207_232, 24_253_696, 24_256_512, 45_802_560, 45_809_664)
"""The default evaluation intervals of the 20M, 50M and 90M models in tokens, for one model and for packed workers."""
_MAX_PUBLISHED_BATCH = 131_072


def count_budget_tokens(training: TrainingConfig, num_parameters: int) -> Fraction:
    """Convert the budget to an unrounded number of tokens. Floats are read as decimals, so 0.1 is exactly 1/10."""
    if training.total_updates is not None:
        return Fraction(training.total_updates * training.batch_tokens)
    return Fraction(training.total_tokens or Fraction(str(training.tokens_per_parameter)) * num_parameters)


def count_interval_tokens(training: TrainingConfig, num_parameters: int) -> Fraction:
    """Convert the evaluation interval to an unrounded number of tokens."""
    if training.epoch_updates is not None:
        return Fraction(training.epoch_updates * training.batch_tokens)
    return Fraction(training.epoch_tokens or Fraction(str(training.epoch_tokens_per_parameter)) * num_parameters)


def is_published_recipe(training: TrainingConfig, num_parameters: int) -> bool:
    """Check whether a run has the interval, the batch size and the kind of budget of tiny-llm's runs."""
    if training.total_updates or training.epoch_updates or training.batch_tokens > _MAX_PUBLISHED_BATCH:
        return False
    return count_interval_tokens(training, num_parameters) in _PUBLISHED_INTERVALS


@cache
def is_auto_exact(training: TrainingConfig, num_parameters: int, context_length: int, num_workers: int) -> bool:
    """Check whether `auto` means `exact`: in a published recipe, or if that shortens no batch but the last."""
    total = count_budget_tokens(training, num_parameters)
    interval = count_interval_tokens(training, num_parameters)
    if interval % training.batch_tokens == 0 or is_published_recipe(training, num_parameters):
        return True
    if interval < context_length and interval < total:
        return False

    total_sequences = math.ceil(total / context_length)
    num_intervals = min(math.ceil(total / interval), MAX_EPOCHS)
    for k in range(1, num_intervals):
        end = math.ceil(k * interval / context_length)
        if end < total_sequences:
            if training.epoch_tokens is None:  # `exact` rounds any other interval to the workers
                end = max(1, end // num_workers) * num_workers
            if end * context_length % training.batch_tokens:
                return False
    return True


def has_exact_default(config: RunConfig) -> bool:
    """Apply `is_auto_exact` to a run, whatever its `training.epoch_boundary`."""
    try:
        num_parameters = count_budget_parameters(config.model)
    except ConfigError:  # a custom model that was not constructed, which has no plan either
        return False
    return is_auto_exact(config.training, num_parameters, config.model.context_length, config.topology.num_data_shards)
