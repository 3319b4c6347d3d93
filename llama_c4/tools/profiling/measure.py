"""Measure the speed of several training runs, each in its own process. Does not import torch."""

from collections.abc import Mapping
from functools import partial

from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.config.schema import RunConfig
from llama_c4.tools.profiling.interleave import Result, Turns, run_interleaved
from llama_c4.tools.profiling.protocol import MeasuredRun, TimingProtocol
lazy from llama_c4.tools.profiling.timed_run import measure, resolve_settings


def measure_runs(runs: Mapping[str, MeasuredRun], protocol: TimingProtocol) -> dict[str, Result]:
    """Time the runs in alternation, and return each run's `timed_run.measure` result or failure."""
    candidates = {name: partial(_measure, run, protocol) for name, run in runs.items()}
    return run_interleaved(candidates, limit_seconds=protocol.limit_seconds, forks=False)


def resolve_defaults(config: RunConfig, protocol: TimingProtocol) -> Result:
    """Return `timed_run.resolve_settings` from another process, so that this process takes no GPU memory.

    Raises:
        ConfigError: The machine does not support a setting, or the run cannot be benchmarked.
        TrainingError: The process failed.
    """
    candidates = {"defaults": partial(_resolve_settings, MeasuredRun(config))}
    result = run_interleaved(candidates, limit_seconds=protocol.limit_seconds, forks=False)["defaults"]
    if result["status"] == "settings":
        raise ConfigError(result["reason"])
    if result["status"] != "measured":
        raise TrainingError(f"the run cannot be set up: {result['status']}: {result['reason']}")
    return result


def _resolve_settings(run: MeasuredRun, turns: Turns) -> Result:
    return resolve_settings(run.config)


def _measure(run: MeasuredRun, protocol: TimingProtocol, turns: Turns) -> Result:
    return measure(run, protocol, turns)
