"""Settings for timing training runs, each in its own process (see `interleave`). Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast, final

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig, SyncConfig
from llama_c4.config.workers import select_worker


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
    """

    warmup: int
    windows: int
    updates: int
    use_real_data: bool
    limit_seconds: float


@final
@dataclass(frozen=True)
class MeasuredRun:
    """A run to benchmark.

    Attributes:
        config: The run's config.
        is_sequential: In decentralized training, run the workers one after another instead of batched.
        profile: Folder for a profiler trace and an operator table of a few extra updates.
        use_cpu_budget: On a CPU, shrink the work to a few seconds per window; see `cpu_budget`.
        max_memory_fraction: Reject the run up front if its estimated memory exceeds this fraction of the device's.
    """

    config: RunConfig
    is_sequential: bool = False
    profile: Path | None = None
    use_cpu_budget: bool = False
    max_memory_fraction: float = 1.0

    def __post_init__(self) -> None:
        """Reject data-parallel runs, whose throughput cannot be measured in a single process."""
        if (processes := self.config.runtime.processes) > 1:
            raise ConfigError(
                f"runtime.processes={processes}: benchmarks support only one process. Remove the override."
            )


def build_single_model_config(config: RunConfig, worker: int) -> RunConfig:
    """Build the config of an ordinary single model with one worker's hyperparameters and micro-batch size."""
    seed = config.runtime.seed[worker] if isinstance(config.runtime.seed, tuple) else config.runtime.seed
    optim, topology = select_worker(config.optim, worker), cast("Any", SyncConfig)(name="sync")
    return apply_settings(config, {"optim": optim, "runtime.seed": seed, "topology": topology})
