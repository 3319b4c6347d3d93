"""How much of a run is measured on a CPU, where one update of a published batch takes minutes.

What is looked for there, the fastest micro-batch and the like, shows in an update of fewer micro-steps just as well.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from llama_c4.config.schema import FullBatchConfig, PackedConfig, RunConfig
from llama_c4.model.accounting import flops_per_target

FLOPS_OF_A_CORE = 5e11
"""Arithmetic for each core that an update, a warm-up and a window may have: five to ten seconds in float32."""


@final
@dataclass(frozen=True)
class Pace:
    """What a candidate does.

    Attributes:
        batch_tokens: Targets of an update.
        warmup: Updates before the first window.
        updates: Of a window.
    """

    batch_tokens: int
    warmup: int
    updates: int


def on_cpu(config: RunConfig, *, warmup: int, updates: int, cores: int) -> Pace:
    """As much of what is asked for as goes into the time, and one update of one micro-batch at least.

    The batch is the same for all micro-batches that it holds, and a power of two of sequences. That of packed workers
    and of a full-batch run is left as it is, since their micro-batches follow from it.
    """
    batch, length = config.training.batch_tokens, config.model.context_length
    targets = int(cores * FLOPS_OF_A_CORE / flops_per_target(config.model))
    if not isinstance(config.topology, PackedConfig) and not isinstance(config.trainer, FullBatchConfig):
        sequences = 2 ** max(0, (targets // length).bit_length() - 1)
        batch = min(batch, length * max(sequences, config.training.micro_batch_size))
    fitting = max(1, targets // batch)
    return Pace(batch, min(warmup, fitting), min(updates, fitting))
