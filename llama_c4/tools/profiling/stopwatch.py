"""Time the training loop: windows (groups of consecutive updates), and the phases of an update.

`Stopwatch` synchronizes with the device only at window boundaries. Other diagnostics run outside the windows:
host-device synchronizations are counted during the warm-up, and the profiler runs after the last window.

`PhaseTimer` times the engines without changing their code: `accumulate` and `apply` are wrapped, torch's optimizer
hooks mark each step, and the mixing function is patched in this process. Time is attributed to the phase that began
last. On CUDA the marks are stream events, so they measure device time without synchronizing.
"""

import math
import time
import warnings
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, final

import torch
from torch._dynamo.utils import counters
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from llama_c4.config.errors import ConfigError
from llama_c4.data.batch import Batch
from llama_c4.runtime.device_and_precision import Runtime
from llama_c4.runtime.stop_signals import Stopped
from llama_c4.storage.metrics.records import Record
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.tools.profiling.interleave import Turns
from llama_c4.tools.profiling.protocol import (
    CLIP,
    FORWARD_BACKWARD,
    MIX,
    OPTIMIZER,
    PHASES,
    REST,
    BenchmarkSize,
    TimingProtocol,
)
from llama_c4.trainer.cuda_graphs import WARMUP_RUNS
from llama_c4.trainer.decentralized import packed
from llama_c4.training_plan import Progress, Update

PROFILED_UPDATES = 3
MIN_WARMUP = WARMUP_RUNS + 2
"""Updates before the time limit may end the warm-up. They include the capture of a CUDA graph."""


@final
class Stopwatch:
    """Timer for windows of updates. Benchmarked configurations alternate, one window each.

    Attributes:
        size: The numbers of updates, which the warm-up lowers to fit the protocol's `window_seconds`.
        first_update: Timestamp (`time.perf_counter`) at the end of the first update.
        windows: Duration of each window in seconds.
        phase_seconds: Seconds per phase (forward and backward, optimizer step and so on), for each window.
        losses: Loss in nats per token after the first update, the warm-up and each window, averaged over workers.
        recompilations: Number of graphs compiled after the warm-up.
        host_syncs: Host-device synchronizations per update; None if not measured, as on a CPU.
        extra_passes: Calls of the optimizer's closure in the windows.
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
            size: Maximum number of warm-up updates (at least 1) and of updates per window.
            protocol: Provides the number of windows and the time limits.
            profile: Folder for a profiler trace of a few extra updates.
            turns: Blocks until this configuration may run its next window.
        """
        self._runtime = runtime
        self._phase_timer = phase_timer
        self._turns = turns
        self._protocol = protocol
        self._profile = torch.profiler.profile(on_trace_ready=partial(_write_profile, profile)) if profile else None
        self._syncs = _HostSyncs() if runtime.device.type == "cuda" and size.warmup > 1 else None
        self._start = time.perf_counter()
        self._graphs_after_warmup = 0

        self.size = size
        self.first_update = 0.0
        self.recompilations = 0
        self.windows: list[float] = []
        self.phase_seconds: list[dict[str, float]] = []
        self.losses: list[float] = []
        self.host_syncs: float | None = None
        self.extra_passes = 0

    @property
    def _last_timed_update(self) -> int:
        return self.size.warmup + self._protocol.windows * self.size.updates

    def log_update(self, progress: Progress, update: Update, outcome: StepOutcome, lr: float) -> None:
        """Record the time if this update ends the warm-up or a window.

        Raises:
            Stopped: Everything is measured. This ends the training loop, whose plan has the maximum number of updates.
        """
        updates_done = progress.update
        may_end_warmup = MIN_WARMUP <= updates_done < self.size.warmup
        if may_end_warmup and time.perf_counter() - self.first_update > self._protocol.window_seconds:
            self.size = replace(self.size, warmup=updates_done)
        if updates_done == self.size.warmup and self._syncs is not None:
            self.host_syncs = self._syncs.end() / (updates_done - 1)  # counted from the second update on
        if updates_done > self._last_timed_update:
            if self._profile is not None and updates_done == self._last_timed_update + PROFILED_UPDATES:
                self._runtime.synchronize()
                self._profile.stop()
                raise Stopped
            return

        timed_updates = updates_done - self.size.warmup
        if timed_updates > 0:
            self.extra_passes += outcome.extra_passes
        is_window_boundary = timed_updates >= 0 and timed_updates % self.size.updates == 0
        if updates_done != 1 and not is_window_boundary:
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
        if updates_done == self.size.warmup:
            self._shorten_windows(now)
        if updates_done > self.size.warmup:
            self.windows.append(now - self._start)
            self.phase_seconds.append(self._phase_timer.pop_seconds())

        if updates_done == self._last_timed_update:
            self.recompilations = counters["stats"]["unique_graphs"] - self._graphs_after_warmup
            if self._profile is None:
                raise Stopped
            self._phase_timer.is_traced = True
            self._profile.start()
        elif updates_done >= self.size.warmup:  # begin the next window
            self._turns.wait(self._runtime.device.type)
            if not self.windows:
                self._graphs_after_warmup = counters["stats"]["unique_graphs"]
            self._phase_timer.pop_seconds()  # discards the time before this window
            self._start = time.perf_counter()

    def _shorten_windows(self, now: float) -> None:
        """Limit a window's updates by the speed of the warm-up, which has ended at the time `now`."""
        if self.size.warmup == 1:
            update_seconds = now - self._start
        else:  # the first update includes compilation
            update_seconds = (now - self.first_update) / (self.size.warmup - 1)
        if self.size.updates * update_seconds > self._protocol.window_seconds:
            num_updates = int(self._protocol.window_seconds / update_seconds)
            self.size = replace(self.size, updates=max(1, num_updates))

    def _check_limit(self, update_seconds: float) -> None:
        """Fail early if the first update shows that the run cannot finish in time.

        The first update is slower than later ones, so the check allows a factor of two. It is skipped for compiled
        runs, whose first update includes compilation.

        Raises:
            ConfigError: At this speed, all updates would take more than twice the time limit.
        """
        num_updates = self._last_timed_update
        if math.isfinite(self._protocol.window_seconds):
            num_updates = min(self.size.warmup, MIN_WARMUP) + self._protocol.windows
        limit_seconds = self._protocol.limit_seconds
        if self._runtime.compile_mode is None and update_seconds * num_updates > 2 * limit_seconds:
            raise ConfigError(
                f"an update takes {update_seconds:.2g} s, so {num_updates} updates exceed the limit of "
                f"{limit_seconds / 60:.3g} "
                "minutes per candidate. Reduce --warmup, --windows, --updates or training.batch_tokens."
            )

    def log_record(self, record: Record) -> None: ...
    def phase(self, name: str) -> AbstractContextManager[object]:
        return nullcontext()


def _write_profile(folder: Path, profiler: torch.profiler.profile) -> None:
    """Write the Chrome trace and the operator table of a profiler that has stopped."""
    folder.mkdir(parents=True, exist_ok=True)
    profiler.export_chrome_trace(str(folder / "trace.json"))
    key = "self_cuda_time_total" if torch.cuda.is_available() else "self_cpu_time_total"
    table = profiler.key_averages().table(sort_by=key, row_limit=60)
    (folder / "operators.txt").write_text(table)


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


@final
class PhaseTimer:
    """Timeline of phase boundaries.

    Attributes:
        is_traced: If True, each phase also appears as a named range in the torch profiler.
    """

    def __init__(self, device: torch.device) -> None:
        self._is_on_cuda = device.type == "cuda"
        self._mark: Callable[[], Any] = _cuda_event if self._is_on_cuda else time.perf_counter
        self._marks: list[tuple[str, Any]] = []
        self._range = ExitStack()
        self.is_traced = False

    def begin(self, phase: str) -> None:
        """Attribute the time from now on to `phase`. Does nothing during CUDA graph capture."""
        if self._is_on_cuda and torch.cuda.is_current_stream_capturing():
            return
        self._marks.append((phase, self._mark()))
        self._range.close()
        if self.is_traced:
            self._range.enter_context(torch.profiler.record_function(phase))

    def pop_seconds(self) -> dict[str, float]:
        """Return the seconds per phase since the last call. The device must be synchronized."""
        self.begin(REST)
        _, last_mark = self._marks[-1]
        if isinstance(last_mark, torch.cuda.Event):
            last_mark.synchronize()

        seconds: dict[str, float] = defaultdict(float)
        for (phase, start), (_, end) in pairwise(self._marks):
            if isinstance(start, float):
                seconds[phase] += end - start
            else:
                seconds[phase] += start.elapsed_time(end) / 1000  # CUDA events measure milliseconds
        del self._marks[:-1]
        return {phase: seconds[phase] for phase in PHASES}

    def install_hooks(self) -> None:
        """Instrument every optimizer in this process and the mixing function of decentralized training."""
        register_optimizer_step_pre_hook(lambda *_: self.begin(OPTIMIZER))
        register_optimizer_step_post_hook(lambda *_: self.begin(REST))
        packed.mix_ = self.wrap_mixing(packed.mix_)

    def wrap_mixing(self, mix: Callable[..., None]) -> Callable[..., None]:
        """Wrap a mixing function so that its time is attributed to the `mix` phase."""

        def timed(*arguments: Any) -> None:
            self.begin(MIX)
            mix(*arguments)
            self.begin(REST)

        return timed


@final
class TimedEngine:
    """Engine wrapper that times `accumulate` and `apply`.

    It has only the members that the training loop uses when it runs without probes and checkpoints.
    """

    can_stop_mid_update = True

    def __init__(self, engine: Any, phase_timer: PhaseTimer) -> None:
        self._engine = engine
        self._phase_timer = phase_timer

    def share_buffers(self) -> None:
        """Do nothing, because a benchmark has one rank."""

    def accumulate(self, batch: Batch, update: Update) -> None:
        self._phase_timer.begin(FORWARD_BACKWARD)
        self._engine.accumulate(batch, update)
        self._phase_timer.begin(REST)

    def apply(self, lr: float, update: Update) -> StepOutcome:
        self._phase_timer.begin(CLIP)
        outcome = self._engine.apply(lr, update)
        self._phase_timer.begin(REST)
        return outcome


def _cuda_event() -> torch.cuda.Event:
    event = torch.cuda.Event(enable_timing=True)
    event.record()
    return event
