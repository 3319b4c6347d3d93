"""Measure the speed of several training runs, each in its own process. Does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from llama_c4.tools.profiling.interleave import Result, Turns, run_interleaved
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol


def measure_runs(runs: Mapping[str, MeasuredRun], protocol: TimingProtocol) -> dict[str, Result]:
    """Time the runs in alternation, and return each run's `timed_run.measure` result or failure."""
    candidates = {name: partial(_measure, run, protocol) for name, run in runs.items()}
    return run_interleaved(candidates, limit_seconds=protocol.limit_seconds, forks=False)


def _measure(run: MeasuredRun, protocol: TimingProtocol, turns: Turns) -> Result:
    from llama_c4.tools.profiling.timed_run import measure

    return measure(run, protocol, turns)
