"""Stopwatch diagnostics outside the timing windows."""

from __future__ import annotations

import warnings
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from llama_c4.storage.metrics.window import StepOutcome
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
