"""A `Logger` for the training loop that times windows (groups of consecutive updates).

It synchronizes with the device only at window boundaries. Other diagnostics run outside the windows: host-device
synchronizations are counted during the warm-up, and the profiler runs after the last window.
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
from llama_c4.tools.profiling.cpu_budget import BenchmarkSize
from llama_c4.tools.profiling.interleave import Turns
from llama_c4.tools.profiling.protocol import TimingProtocol
from llama_c4.tools.profiling.time_breakdown import PhaseTimer
from llama_c4.trainer.engine import Record, StepOutcome
from llama_c4.training_plan import Progress, Update

PROFILED_UPDATES = 3


@final
class Stopwatch:
    """Timer for windows of updates. Benchmarked configurations alternate, one window each.

    Attributes:
        first_update: Timestamp (`time.perf_counter`) at the end of the first update.
        windows: Duration of each window in seconds.
        phase_seconds: Seconds per phase (forward and backward, optimizer step and so on), for each window.
        losses: Loss in nats per token after the first update, the warm-up and each window, averaged over workers.
        recompilations: Number of graphs compiled after the warm-up.
        host_syncs: Host-device synchronizations per update; None if not measured, as on a CPU.
    """

    def __init__(
        self,
        runtime: Runtime,
        phase_timer: PhaseTimer,
        size: BenchmarkSize,
        protocol: TimingProtocol,
        *,
        profile: Path | None,
        turns: Turns,
    ) -> None:
        """Set up the timer.

        Args:
            runtime: The run's device and compilation mode.
            phase_timer: Measures the time per phase.
            size: Number of warm-up updates (at least 1) and of updates per window.
            protocol: Provides the number of windows and the time limit.
            profile: Folder for a profiler trace of a few extra updates.
            turns: Blocks until this configuration may run its next window.
        """
        self._runtime, self._phase_timer, self._turns = runtime, phase_timer, turns
        self._warmup, self._updates, self._limit_seconds = size.warmup, size.updates, protocol.limit_seconds
        self._last_timed_update = size.warmup + protocol.windows * size.updates
        self._profile = None if profile is None else _Profile(profile)
        self._syncs = _HostSyncs() if runtime.device.type == "cuda" and size.warmup > 1 else None
        self._start, self._graphs_after_warmup = time.perf_counter(), 0
        self.first_update, self.recompilations = 0.0, 0
        self.windows: list[float] = []
        self.phase_seconds: list[dict[str, float]] = []
        self.losses: list[float] = []
        self.host_syncs: float | None = None

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        """Record the time if this update ends the warm-up or a window."""
        updates_done = progress.update
        if updates_done == self._warmup and self._syncs is not None:
            self.host_syncs = self._syncs.end() / (self._warmup - 1)
        if updates_done > self._last_timed_update:
            if self._profile is not None and updates_done == self._last_timed_update + PROFILED_UPDATES:
                self._runtime.synchronize()
                self._profile.end()
            return
        if updates_done != 1 and (updates_done < self._warmup or (updates_done - self._warmup) % self._updates):
            return
        self._runtime.synchronize()
        now = time.perf_counter()
        outcome.check()
        self.losses.append(float(outcome.loss.nanmean()))
        if updates_done == 1:
            self.first_update = now
            self._check_limit(now - self._start)
            if self._syncs is not None:
                self._syncs.begin()
        if updates_done > self._warmup:
            self.windows.append(now - self._start)
            self.phase_seconds.append(self._phase_timer.pop_seconds())
        if updates_done == self._last_timed_update:
            self.recompilations = counters["stats"]["unique_graphs"] - self._graphs_after_warmup
            if self._profile is not None:
                self._phase_timer.is_traced = True
                self._profile.begin()
        elif updates_done >= self._warmup:
            self._begin_window()

    def _check_limit(self, update_seconds: float) -> None:
        """Fail early if the first update shows that the run cannot finish in time.

        The first update is slower than later ones, so the check allows a factor of two. It is skipped for compiled
        runs, whose first update includes compilation.

        Raises:
            ConfigError: At this speed, all updates would take more than twice the time limit.
        """
        if self._runtime.compile_mode is None and update_seconds * self._last_timed_update > 2 * self._limit_seconds:
            raise ConfigError(
                f"an update takes {update_seconds:.2g} s, so {self._last_timed_update} updates exceed the limit of "
                f"{self._limit_seconds / 60:.3g} "
                "minutes per candidate. Reduce --warmup, --windows, --updates or training.batch_tokens."
            )

    def _begin_window(self) -> None:
        self._turns.wait(self._runtime.device.type)
        if not self.windows:
            self._graphs_after_warmup = counters["stats"]["unique_graphs"]
        self._phase_timer.pop_seconds()
        self._start = time.perf_counter()

    def log_record(self, record: Record) -> None: ...
    def phase(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()


@final
class _Profile:
    """Profiler that writes a Chrome trace and an operator table."""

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
    """Counter of host-device synchronizations, based on the warnings of torch's CUDA sync debug mode."""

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
