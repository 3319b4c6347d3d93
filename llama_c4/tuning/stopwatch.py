"""Takes the time of windows of updates from inside the training loop, whose `Logger` it is.

Nothing waits for the device but at the edges of windows. What else can be learnt of an update is learnt outside of
them: how often the host waits, in the warm-up; a trace, behind the last window.
"""

from __future__ import annotations

import time
import warnings
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import final

import torch
from torch._dynamo.utils import counters

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.trainer.engine import Record, StepOutcome
from llama_c4.training_plan import Progress, Update
from llama_c4.tuning.cpu_budget import Pace
from llama_c4.tuning.interleave import Turns
from llama_c4.tuning.protocol import Protocol
from llama_c4.tuning.time_breakdown import PartTimes

PROFILED_UPDATES = 3


@final
class Stopwatch:
    """Times each window when its turn comes.

    Attributes:
        first_update: When the first update was done, as `time.perf_counter` tells it.
        windows: Seconds of each.
        parts: Part → seconds, for each window.
        losses: Nats a target after the first update, the warm-up and each window; of workers their mean.
        recompilations: Graphs compiled after the warm-up.
        host_syncs: How often an update let the host wait for the device; None where there is nothing to wait for.
    """

    def __init__(
        self,
        runtime: Runtime,
        parts: PartTimes,
        pace: Pace,
        protocol: Protocol,
        *,
        profile: Path | None,
        turns: Turns,
    ) -> None:
        """
        Args:
            runtime, protocol: Of the run.
            parts: Told of the engine's doings by others.
            pace: Updates before the first window, at least 1, and of a window.
            profile: Folder for a trace of some updates more.
            turns: Each is a window.
        """
        self._runtime, self._parts, self._turns = runtime, parts, turns
        self._warmup, self._updates, self._limit = pace.warmup, pace.updates, protocol.limit_seconds
        self._last = pace.warmup + protocol.windows * pace.updates
        self._profile = None if profile is None else _Profile(profile)
        self._syncs = _HostSyncs() if runtime.device.type == "cuda" and pace.warmup > 1 else None
        self._start, self._graphs = time.perf_counter(), 0
        self.first_update, self.recompilations = 0.0, 0
        self.windows: list[float] = []
        self.parts: list[dict[str, float]] = []
        self.losses: list[float] = []
        self.host_syncs: float | None = None

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        """Take the time at the edges of windows."""
        done = progress.update
        if done == self._warmup and self._syncs is not None:
            self.host_syncs = self._syncs.end() / (self._warmup - 1)
        if done > self._last:
            if self._profile is not None and done == self._last + PROFILED_UPDATES:
                self._runtime.synchronize()
                self._profile.end()
            return
        if done != 1 and (done < self._warmup or (done - self._warmup) % self._updates):
            return
        self._runtime.synchronize()
        now = time.perf_counter()
        outcome.check()
        self.losses.append(float(outcome.loss.nanmean()))
        if done == 1:
            self.first_update = now
            self._check_limit(now - self._start)
            if self._syncs is not None:
                self._syncs.begin()
        if done > self._warmup:
            self.windows.append(now - self._start)
            self.parts.append(self._parts.take())
        if done == self._last:
            self.recompilations = counters["stats"]["unique_graphs"] - self._graphs
            if self._profile is not None:
                self._parts.is_traced = True
                self._profile.begin()
        elif done >= self._warmup:
            self._begin_window()

    def _check_limit(self, seconds: float) -> None:
        """Do not begin what cannot end. The first update is the slowest, most of all where it is compiled.

        Raises:
            ConfigError: So many updates of so many seconds would take more than twice the time that there is.
        """
        if self._runtime.compile_mode is None and seconds * self._last > 2 * self._limit:
            raise ConfigError(
                f"an update takes {seconds:.2g} s here, and {self._last} of them more than the {self._limit / 60:.3g} "
                "minutes of a candidate; ask for fewer (--warmup, --windows, --updates), or set a smaller "
                "training.batch_tokens"
            )

    def _begin_window(self) -> None:
        self._turns.wait(self._runtime.device.type)
        if not self.windows:
            self._graphs = counters["stats"]["unique_graphs"]
        self._parts.take()
        self._start = time.perf_counter()

    def log_record(self, record: Record) -> None: ...
    def phase(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()


@final
class _Profile:
    """A Chrome trace and a table of operators."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._profiler = folder, torch.profiler.profile()

    def begin(self) -> None:
        self._profiler.start()

    def end(self) -> None:
        self._profiler.stop()
        self._folder.mkdir(parents=True, exist_ok=True)
        self._profiler.export_chrome_trace(str(self._folder / "trace.json"))
        key = "self_cuda_time_total" if torch.cuda.is_available() else "self_cpu_time_total"
        (self._folder / "operators.txt").write_text(self._profiler.key_averages().table(sort_by=key, row_limit=60))


@final
class _HostSyncs:
    """Counts the operations that let the host wait for a CUDA device, which torch can warn of."""

    def __init__(self) -> None:
        self._catcher = warnings.catch_warnings(record=True)

    def begin(self) -> None:
        self._caught = self._catcher.__enter__()
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")

    def end(self) -> int:
        torch.cuda.set_sync_debug_mode("default")
        self._catcher.__exit__(None, None, None)
        return sum("synchronizing CUDA operation" in str(warning.message) for warning in self._caught)
