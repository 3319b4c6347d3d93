"""Stopwatch diagnostics outside the timing windows."""

import warnings
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from llama_c4.runtime.stop_signals import Stopped
from llama_c4.storage.metrics.window import StepOutcome
from llama_c4.tools.profiling import stopwatch
from llama_c4.tools.profiling.protocol import BenchmarkSize, TimingProtocol
from llama_c4.tools.profiling.stopwatch import PhaseTimer, Stopwatch


def test_host_syncs_are_counted_during_warmup(monkeypatch: pytest.MonkeyPatch) -> None:
    modes: list[str] = []
    monkeypatch.setattr(torch.cuda, "set_sync_debug_mode", modes.append)
    runtime: Any = SimpleNamespace(device=torch.device("cuda"), synchronize=lambda: None, compile_mode=None)
    parts = PhaseTimer(torch.device("cpu"))
    protocol = TimingProtocol(warmup=3, windows=1, updates=1, use_real_data=False, limit_seconds=600)
    turns: Any = SimpleNamespace(wait=lambda device: None)
    watch = Stopwatch(
        runtime, parts, BenchmarkSize(batch_tokens=1, warmup=3, updates=1), protocol, profile=None, turns=turns
    )
    number = torch.ones(())
    outcome = StepOutcome(loss=number, grad_norm=number, clipped=number > 1, check=lambda: None)
    for update in (1, 2, 3):
        if update == 2:
            warnings.warn("called a synchronizing CUDA operation", stacklevel=1)
        watch.log_update(SimpleNamespace(update=update), None, outcome, 0.1)  # type: ignore[arg-type]
    assert watch.host_syncs == 0.5, "one in two updates"
    assert modes == ["warn", "default"]


@pytest.mark.parametrize(("update_seconds", "warmup", "updates"), [(0.0625, 20, 100), (2, 7, 5), (30, 5, 1)])
def test_slow_updates_shorten_the_warmup_and_the_windows(
    monkeypatch: pytest.MonkeyPatch, update_seconds: float, warmup: int, updates: int
) -> None:
    progress: Any = SimpleNamespace(update=0)
    monkeypatch.setattr(stopwatch, "time", SimpleNamespace(perf_counter=lambda: 1.0 * update_seconds * progress.update))
    runtime: Any = SimpleNamespace(device=torch.device("cpu"), synchronize=lambda: None, compile_mode=None)
    protocol = TimingProtocol(20, 3, 100, use_real_data=False, limit_seconds=600, window_seconds=10)
    turns: Any = SimpleNamespace(wait=lambda device: None)
    size = BenchmarkSize(batch_tokens=1, warmup=20, updates=100)
    watch = Stopwatch(runtime, PhaseTimer(runtime.device), size, protocol, profile=None, turns=turns)
    number = torch.ones(())
    outcome = StepOutcome(loss=number, grad_norm=number, clipped=number > 1, check=lambda: None)
    with pytest.raises(Stopped):
        for progress.update in range(1, 321):
            watch.log_update(progress, None, outcome, 0.1)  # type: ignore[arg-type]
    assert watch.size == BenchmarkSize(1, warmup, updates) and progress.update == warmup + 3 * updates
    assert watch.windows == [updates * update_seconds] * 3
