"""Shrink a benchmark on CPUs, where one update at a realistic batch size takes minutes.

Tuning results, such as the fastest micro-batch size, remain valid when they are measured with fewer gradient
accumulation steps per update.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from llama_c4.config.schema import FullBatchConfig, PackedConfig, RunConfig
from llama_c4.model.accounting import flops_per_target

FLOP_BUDGET_PER_CORE = 5e11
"""FLOPs per core allowed for an update, the warm-up or a timing window: five to ten seconds in float32."""


@final
@dataclass(frozen=True)
class BenchmarkSize:
    """Amount of work in a benchmark run. The field names are keys in benchmark records.

    Attributes:
        batch_tokens: Tokens per update.
        warmup: Updates before the first timing window (a group of updates that is timed as a whole).
        updates: Updates per timing window.
    """

    batch_tokens: int
    warmup: int
    updates: int


def fit_to_cpu_budget(config: RunConfig, *, warmup: int, updates: int, cores: int) -> BenchmarkSize:
    """Reduce the batch size and update counts to the FLOP budget, keeping at least one update of one micro-batch.

    The reduced batch is a power-of-two number of sequences, so that all micro-batch sizes up to that number are
    measured with the same batch. Decentralized runs (`PackedConfig`) and full-batch runs keep their batch
    size, because it determines their micro-batches.
    """
    batch_tokens, context_length = config.training.batch_tokens, config.model.context_length
    token_budget = int(cores * FLOP_BUDGET_PER_CORE / flops_per_target(config.model))
    if not isinstance(config.topology, PackedConfig) and not isinstance(config.trainer, FullBatchConfig):
        num_sequences = 2 ** max(0, (token_budget // context_length).bit_length() - 1)
        batch_tokens = min(batch_tokens, context_length * max(num_sequences, config.training.micro_batch_size))
    max_updates = max(1, token_budget // batch_tokens)
    return BenchmarkSize(batch_tokens, min(warmup, max_updates), min(updates, max_updates))
