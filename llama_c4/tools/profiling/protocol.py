"""Settings for timing training runs, each in its own process (see `interleave`). Does not import torch."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import final

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig, SyncConfig
from llama_c4.config.workers import select_worker
from llama_c4.model.family import get_family

FORWARD_BACKWARD, CLIP, MIX, OPTIMIZER, REST = PHASES = ("forward_backward", "clip", "mix", "optimizer", "rest")
"""`clip` covers the norm, finiteness check and scaling. `rest` covers data, zeroing gradients and loop overhead."""
FLOP_BUDGET_PER_CORE = 5e11
"""FLOPs per core allowed for an update, the warm-up or a timing window: five to ten seconds in float32."""
WINDOW_SECONDS = 10.0
"""The usual `TimingProtocol.window_seconds`."""


@final
@dataclass(frozen=True)
class TimingProtocol:
    """Timing settings for a run.

    Attributes:
        warmup: Updates before the first timing window.
        windows: Number of timing windows (groups of updates timed as a whole). The result is their median.
        updates: Updates per window.
        use_real_data: Load tokens from the prepared cache instead of using random tokens on the device.
        limit_seconds: Time limit per run, excluding the time that it waits while other runs are timed.
        window_seconds: The warm-up and the windows get fewer updates if they would take longer than this.
    """

    warmup: int
    windows: int
    updates: int
    use_real_data: bool
    limit_seconds: float
    window_seconds: float = math.inf


@final
@dataclass(frozen=True)
class MeasuredRun:
    """A run to benchmark.

    Attributes:
        config: The run's config.
        is_sequential: In decentralized training, run the workers one after another instead of batched.
        profile: Folder for a profiler trace and an operator table of a few extra updates.
        use_cpu_budget: On a CPU, shrink the work to a few seconds per window; see `fit_to_cpu_budget`.
        max_memory_fraction: Reject the run up front if its estimated memory exceeds this fraction of the device's.
        fits_memory: Fit the config to the device's memory as training does, instead of measuring it as it is.
    """

    config: RunConfig
    is_sequential: bool = False
    profile: Path | None = None
    use_cpu_budget: bool = False
    max_memory_fraction: float = 1.0
    fits_memory: bool = False

    def __post_init__(self) -> None:
        """Reject data-parallel runs, whose throughput cannot be measured in a single process."""
        if (processes := self.config.runtime.processes) > 1:
            raise ConfigError(
                f"runtime.processes={processes}: benchmarks support only one process. Remove the override."
            )


def build_single_model_config(config: RunConfig, worker: int) -> RunConfig:
    """Build the config of an ordinary single model with one worker's hyperparameters and micro-batch size."""
    seed = config.runtime.seed[worker] if isinstance(config.runtime.seed, tuple) else config.runtime.seed
    optim = select_worker(config.optim, worker)
    topology = SyncConfig(name="sync")
    return apply_settings(config, {"optim": optim, "runtime.seed": seed, "topology": topology})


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

    On a CPU, one update at a realistic batch size takes minutes. Tuning results, such as the fastest micro-batch size,
    remain valid with fewer gradient accumulation steps per update.

    The reduced batch is a power-of-two number of sequences, so that all micro-batch sizes up to that number are
    measured with the same batch. Decentralized runs (`PackedConfig`) and full-batch runs keep their batch
    size, because it determines their micro-batches.
    """
    batch_tokens = config.training.batch_tokens
    context_length = config.model.context_length
    token_budget = int(cores * FLOP_BUDGET_PER_CORE / get_family(config.model).flops_per_token)
    if config.has_divisible_batch:
        sequence_budget = max(1, token_budget // context_length)
        power_of_two = 2 ** (sequence_budget.bit_length() - 1)  # rounded down
        num_sequences = max(power_of_two, config.training.micro_batch_size)
        batch_tokens = min(batch_tokens, context_length * num_sequences)
    max_updates = max(1, token_budget // batch_tokens)
    return BenchmarkSize(batch_tokens, min(warmup, max_updates), min(updates, max_updates))
