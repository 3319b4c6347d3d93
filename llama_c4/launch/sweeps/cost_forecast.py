"""Forecast the time, disk space and memory of runs before they start.

All numbers are estimates. Times cover training only, and derive from a throughput in tokens per second. The throughput
is given by the user, taken from finished runs of the same size, or benchmarked; otherwise the time is unknown. A
throughput from another number of GPUs is scaled linearly. A plain sweep or a single run counts as one stage.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Literal

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import align_columns, format_compact, format_count, format_duration, format_memory
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.launch.allocation import list_visible_gpus
from llama_c4.launch.settings.world_size import set_world_size
from llama_c4.launch.sweeps.trunk_plan import TrunkPlan
from llama_c4.model.accounting import num_parameters
from llama_c4.model.family import get_family
from llama_c4.run.disk_space import estimate_disk_bytes, estimate_recovery_bytes
from llama_c4.run.estimate import build_run_plan, estimate_run_memory
from llama_c4.studies.results.run_summary import scan

Device = Literal["cpu", "cuda"]
Throughputs = Mapping[tuple[int, int, int], Sequence[float]]
"""(Parameters, packed workers or 1, ranks) → throughputs of finished runs, in tokens per second."""
BenchmarkLookup = Callable[[RunConfig], float | None]
"""Returns a run's single-process throughput in tokens per second, if it was benchmarked on the jobs' machine."""


def skip_benchmark_lookup(config: RunConfig) -> float | None:
    """Return None. Use this for jobs on another machine, to which local benchmarks do not apply."""
    return None


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The forecast for one stage, based on its largest run.

    Attributes:
        num_jobs: Maximum number of runs.
        num_parameters: Parameters per model.
        num_workers: Number of packed workers, or 1.
        targets: Training tokens per run.
        rate: Throughput in tokens per second; None if unknown.
        source: The origin of `rate`, for messages.
        disk_bytes: Total disk space of all finished runs.
        working_bytes: Additional disk space of one run while it trains.
        memory_bytes: Device memory per rank.
        device: The device type that the memory estimate assumes.
        omits_activations: True if `memory_bytes` omits the activations, which are unknown for a custom model.
        trunks: The WSD trunks that the runs share, if they were planned.
        num_ranks: Ranks per run.
    """

    stage: str
    num_jobs: int
    num_parameters: int
    num_workers: int
    targets: int
    rate: float | None
    source: str
    disk_bytes: int
    working_bytes: int
    memory_bytes: int
    device: Device
    omits_activations: bool = False
    trunks: TrunkPlan | None = None
    num_ranks: int = 1

    @property
    def hours_per_run(self) -> float | None:
        return None if self.rate is None else self.targets / self.rate / 3600

    @property
    def hours(self) -> float | None:
        """Total hours if the runs train sequentially."""
        if self.rate is not None and self.trunks is not None and self.trunks.sources:
            return self.trunks.trained_targets / self.rate / 3600
        return None if self.hours_per_run is None else self.num_jobs * self.hours_per_run


def predict_device(*, is_local: bool, gpus: int | None = None) -> Device:
    """Predict the device type of local runs, or of remote jobs that request `gpus` GPUs."""
    return "cpu" if gpus == 0 or (is_local and not list_visible_gpus()) else "cuda"


def forecast_stage(
    stage: str,
    num_jobs: int,
    configs: Sequence[RunConfig],
    *,
    rate: float | None,
    history: Throughputs,
    device: Device,
    lookup_benchmark: BenchmarkLookup = skip_benchmark_lookup,
) -> Forecast:
    """Forecast the cost of a stage that trains `num_jobs` of the candidate runs in `configs`.

    Args:
        rate: The throughput from `--rate`, in tokens per second.
        history: Throughputs of finished runs.
        device: The jobs' device, for runs whose `runtime.device` does not specify it.
        lookup_benchmark: Used if the user gave no throughput and no run of the same size has finished.
    """
    largest = max(configs, key=lambda config: build_run_plan(config).total_targets * num_parameters(config.model))
    parameters, workers = num_parameters(largest.model), num_workers(largest.topology) or 1
    run_device: Device = (
        "cpu" if largest.runtime.device == "cpu" else "cuda" if largest.runtime.device == "cuda" else device
    )
    num_ranks = largest.runtime.processes
    rates_by_ranks = {key[2]: rates for key, rates in history.items() if key[:2] == (parameters, workers)}
    source = "given"
    if rate is None:
        rate, source = _estimate_throughput(largest, run_device, rates_by_ranks, lookup_benchmark)
    return Forecast(
        num_ranks=num_ranks,
        stage=stage,
        num_jobs=num_jobs,
        num_parameters=parameters,
        num_workers=workers,
        targets=build_run_plan(largest).total_targets,
        rate=rate,
        source=source,
        disk_bytes=num_jobs * max(estimate_disk_bytes(config) for config in configs),
        working_bytes=max(map(estimate_recovery_bytes, configs)),
        memory_bytes=max(estimate_run_memory(config, run_device) for config in configs),
        device=run_device,
        omits_activations=not all(get_family(config.model).has_exact_costs for config in configs),
    )


def _estimate_throughput(
    config: RunConfig, device: Device, rates_by_ranks: Mapping[int, Sequence[float]], lookup_benchmark: BenchmarkLookup
) -> tuple[float | None, str]:
    """Return a run's throughput and its origin, preferring the measurements with the closest number of ranks."""
    num_ranks = config.runtime.processes
    measured_ranks = min(rates_by_ranks, key=lambda ranks: abs(math.log(ranks / num_ranks)), default=1)
    if rates := rates_by_ranks.get(measured_ranks):
        rate, source = median(rates), f"median of {len(rates)} finished runs of this size"
    elif (benchmark := lookup_benchmark(set_world_size(config, 1))) is not None:
        rate, source = benchmark, "benchmark on this machine"
    else:
        return None, "no finished run of this size"
    if measured_ranks == num_ranks:
        return rate, source
    source += f" with {format_count(measured_ranks, 'rank')}"
    if device == "cpu":  # more ranks need not mean more cores
        return rate, f"{source}, not scaled to {num_ranks}"
    return rate * num_ranks / measured_ranks, f"{source}, scaled linearly to {num_ranks} (ignores communication)"


def parse_rates(arguments: Sequence[str]) -> dict[str, float]:
    """Parse `--rate` values such as `1.6e6` or `20m=1.6e6` into stage ("" for all) → throughput. Raises ConfigError."""
    rates: dict[str, float] = {}
    for argument in arguments:
        stage, _, number = argument.rpartition("=")
        try:
            rate = float(number)
        except ValueError:
            rate = 0.0
        if not 0 < rate < float("inf"):
            raise ConfigError(
                f"--rate {argument}: expected tokens per second > 0, such as --rate 1.6e6 or --rate 20m=1.6e6."
            )
        rates[stage] = rate
    return rates


def read_throughputs(folder: Path) -> Throughputs:
    """Read the throughputs of the finished runs below a folder, which may be missing."""
    try:
        runs = scan(folder)
    except CheckpointError:
        return {}
    rates: dict[tuple[int, int, int], list[float]] = {}
    for run in runs:
        if run.published is not None:  # measured on someone else's hardware
            continue
        if run.state.startswith("finished") and run.throughput is not None and run.num_parameters is not None:
            workers, ranks = run.settings.get("topology.num_workers") or 1, run.environment.get("processes") or 1
            rates.setdefault((run.num_parameters, int(workers), int(ranks)), []).append(run.throughput)
    return rates


def format_forecast(forecasts: Sequence[Forecast]) -> str:
    """Format a table of each stage's jobs, model size, tokens, time, disk space and memory, with totals."""
    if not forecasts:
        return "all runs have already ended"
    header = ("stage", "jobs", "parameters", "tokens/run", "tokens/s", "time/run", "time", "disk", "memory/run")
    rows = [header, *(_format_row(f) for f in forecasts)]
    hours = [f.hours for f in forecasts]
    total_hours = None if any(h is None for h in hours) else sum(h for h in hours if h is not None)
    jobs = sum(f.num_jobs for f in forecasts)
    tokens = sum(f.num_jobs * f.targets for f in forecasts)
    disk = format_memory(sum(f.disk_bytes for f in forecasts))
    if len(forecasts) > 1:
        rows.append(("all", str(jobs), "", format_compact(tokens), "", "", _format_hours(total_hours), disk, ""))
    sources = "; ".join(dict.fromkeys(f"{f.stage.partition('@')[0]}: {f.source}" for f in forecasts))
    working_disk = format_memory(max(f.working_bytes for f in forecasts))
    accuracy = "accurate to about ±33%"
    if any(f.omits_activations for f in forecasts):
        accuracy += "; `>` marks a custom model, whose activations are unknown and not included"
    notes = []
    for f in forecasts:
        if f.num_ranks > 1:
            has_gpu_hours = f.device == "cuda" and f.hours is not None
            cost = f", {f.num_ranks * (f.hours or 0):.3g} GPU-hours in total" if has_gpu_hours else ""
            notes.append(f"{f.stage}: {f.num_ranks} ranks per run{cost}. Throughput is per run, memory per rank.")
        if f.trunks is not None:
            notes.extend(f.trunks.describe())
    return (
        f"{align_columns(rows)}\n"
        f"throughput: {sources}. Times cover training only and assume sequential runs.\n"
        f"disk: size of the finished runs; a run needs up to {working_disk} more while it trains. memory: training "
        f"tensors on {forecasts[0].device}, {accuracy}."
    ) + "".join(f"\n{line}" for line in notes)


def _format_row(forecast: Forecast) -> tuple[str, ...]:
    workers = "" if forecast.num_workers == 1 else f" x {forecast.num_workers}"
    return (
        forecast.stage,
        str(forecast.num_jobs),
        f"{format_compact(forecast.num_parameters)}{workers}",
        format_compact(forecast.targets),
        "unknown" if forecast.rate is None else format_compact(forecast.rate),
        _format_hours(forecast.hours_per_run),
        _format_hours(forecast.hours),
        format_memory(forecast.disk_bytes),
        ("> " if forecast.omits_activations else "") + format_memory(forecast.memory_bytes),
    )


def _format_hours(hours: float | None) -> str:
    return "unknown" if hours is None else format_duration(3600 * hours)
