"""How the speed of training runs is measured. No torch here: each run has a process of its own, see `turns`."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast, final

from llama_c4.config.errors import ConfigError
from llama_c4.config.schema import RunConfig, SyncConfig
from llama_c4.config.workers import for_worker


@final
@dataclass(frozen=True)
class Protocol:
    """How a run is measured.

    Attributes:
        warmup: Updates before the first window.
        windows: Windows, one a turn; the result is their median.
        updates: Updates of a window.
        is_real: Tokens come from the prepared cache through the loader; else they lie on the device.
        limit_seconds: A run that takes longer, turns of others not counted, is ended.
    """

    warmup: int
    windows: int
    updates: int
    is_real: bool
    limit_seconds: float


@final
@dataclass(frozen=True)
class MeasuredRun:
    """What is measured.

    Attributes:
        config: Of the run.
        is_sequential: Packed workers are trained one after another, as ordinary models.
        profile: Folder for a trace and a table of operators of some updates more.
        is_paced: On a CPU only as much is measured as goes into some seconds, see `pace`.
        memory_share: Refused, before anything is built, where it is estimated to need more of the device's memory.
    """

    config: RunConfig
    is_sequential: bool = False
    profile: Path | None = None
    is_paced: bool = False
    memory_share: float = 1.0

    def __post_init__(self) -> None:
        """Raise ConfigError for a run of several processes, whose speed one alone does not tell."""
        if (processes := self.config.runtime.processes) > 1:
            raise ConfigError(f"runtime.processes={processes}: one process is measured at a time; leave it out")


def one_model(config: RunConfig, worker: int) -> RunConfig:
    """The run of one ordinary model with the hyperparameters and the micro-batch of a worker."""
    branches: dict[str, Any] = {name: for_worker(getattr(config, name), worker) for name in ("optim", "runtime")}
    return dataclasses.replace(cast("Any", config), topology=cast("Any", SyncConfig)(name="sync"), **branches)
