"""Forecast the time, disk space and memory of runs before they start, and check their token caches.

All numbers are estimates. Times cover training only, and derive from a throughput in tokens per second. The throughput
is given by the user, taken from finished runs of the same size, or benchmarked; otherwise the time is unknown. A
throughput from another number of GPUs is scaled linearly. A stage is one sweep of a multi-stage campaign, or a whole
plain sweep. Packed workers are the model replicas of decentralized training.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Literal, Protocol

from llama_c4.checkpoint.epoch_policy import select_checkpoint_epochs
from llama_c4.config.errors import CheckpointError, ConfigError, DataError
from llama_c4.config.formatting import format_count, format_duration
from llama_c4.config.identity import diff_settings, select_settings
from llama_c4.config.schema import CustomModelConfig, ModelConfig, RunConfig, SpeedrunConfig
from llama_c4.config.workers import num_workers
from llama_c4.data.cache import TokenCache, get_token_dtype
from llama_c4.dynamics.recording.cadence import is_due
from llama_c4.launch.local_gpus import list_visible_gpus
from llama_c4.launch.settings.world_size import set_world_size
from llama_c4.launch.stages import Stage
from llama_c4.launch.sweeps.trunk_plan import TrunkPlan
from llama_c4.metrics import formatting
from llama_c4.metrics.formatting import align_columns
from llama_c4.model.accounting import get_parameter_shapes, num_non_embedding_parameters, num_parameters
from llama_c4.model.speedrun_layout import parameter_shapes
from llama_c4.results.run_summary import scan
from llama_c4.run.data_checks import RunInputs, is_done, open_run_inputs
from llama_c4.run.estimate import build_run_plan, estimate_outer_state_bytes, estimate_run_memory
from llama_c4.run.loggers import check_loggers
from llama_c4.run.trunk_rules import keeps_trunk

NUM_OPTIMIZER_STATES = {"sgd": 0, "heavy_ball": 1, "nesterov": 1, "sign": 1, "accum_adamw": 3}
"""Optimizer → number of state values per parameter. Unlisted optimizers have two, like AdamW."""
NUM_RECOVERY_CHECKPOINTS = 2
"""Periodic checkpoints that a run keeps while it trains. During gradient accumulation, they also hold the gradients."""
CACHE_KEY_PREFIXES = ("data.", "model.vocab_size")
LOADER_KEYS = (
    "data.loader",
    "data.shuffle_group_size",
    "data.buffer_size_mib",
    "data.fixed_tokens",
    "data.passes",
    "data.shuffle_blocks",
)
"""Keys that match `CACHE_KEY_PREFIXES` but only affect how a token cache is read, not its contents."""

Device = Literal["cpu", "cuda"]
Throughputs = Mapping[tuple[int, int, int], Sequence[float]]
"""(Parameters, packed workers or 1, ranks) → throughputs of finished runs, in tokens per second."""
BenchmarkLookup = Callable[[RunConfig], float | None]
"""Returns a run's single-process throughput in tokens per second, if it was benchmarked on the jobs' machine."""


def skip_benchmark_lookup(config: RunConfig) -> float | None:
    """Return None. Use this for jobs on another machine, to which local benchmarks do not apply."""
    return None


class ForecastRun(Protocol):
    """A run that could be submitted: its config, the overrides that compose it, and its label."""

    @property
    def config(self) -> RunConfig: ...

    @property
    def overrides(self) -> Sequence[str]: ...
    @property
    def label(self) -> str: ...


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


def forecast_stages(
    num_jobs: Mapping[str, int],
    runs: Mapping[str, Sequence[ForecastRun]],
    *,
    user_rates: Mapping[str, float],
    history: Throughputs,
    device: Device,
    lookup_benchmark: BenchmarkLookup = skip_benchmark_lookup,
    trunks: TrunkPlan | None = None,
    stages: Sequence[Stage] = (),
) -> list[Forecast]:
    """Forecast the cost of each stage.

    Args:
        num_jobs: Stage → maximum number of runs.
        runs: Stage → all candidate runs.
        user_rates: Stage → throughput from `--rate`, in tokens per second. The key "" applies to all stages.
        history: Throughputs of finished runs.
        device: The jobs' device, for runs whose `runtime.device` does not specify it.
        lookup_benchmark: Used if the user gave no throughput and no run of the same size has finished.
        trunks: The WSD trunks that the runs share, if there is only one stage.
        stages: The launcher's job arrays, whose tasks are the ranks of the runs.
    """
    unknown = sorted(set(user_rates) - {"", *runs})
    if unknown:
        raise ConfigError(f"--rate {unknown[0]}=…: unknown stage. Choose one of {', '.join(runs)}.")
    forecasts = [
        _forecast_stage(
            stage, num_jobs[stage], list_configs(planned, stage, stages), user_rates, history, device, lookup_benchmark
        )
        for stage, planned in runs.items()
    ]
    return [replace(forecast, trunks=trunks) for forecast in forecasts]


def list_configs(runs: Sequence[ForecastRun], name: str, stages: Sequence[Stage]) -> list[RunConfig]:
    """List the configs of the stage `name`, with `runtime.processes` set to the ranks that its jobs provide."""
    num_tasks = next((stage.resources.num_tasks for stage in stages if stage.name == name), 1)
    return [run.config if num_tasks == 1 else set_world_size(run.config, num_tasks) for run in runs]


def predict_device(*, is_local: bool, gpus: int | None = None) -> Device:
    """Predict the device type of local runs, or of remote jobs that request `gpus` GPUs."""
    return "cpu" if gpus == 0 or (is_local and not list_visible_gpus()) else "cuda"


def _forecast_stage(
    stage: str,
    num_jobs: int,
    configs: Sequence[RunConfig],
    user_rates: Mapping[str, float],
    history: Throughputs,
    device: Device,
    lookup_benchmark: BenchmarkLookup,
) -> Forecast:
    largest = max(configs, key=lambda config: build_run_plan(config).total_targets * num_parameters(config.model))
    parameters, workers = num_parameters(largest.model), num_workers(largest.topology) or 1
    run_device: Device = (
        "cpu" if largest.runtime.device == "cpu" else "cuda" if largest.runtime.device == "cuda" else device
    )
    num_ranks = largest.runtime.processes
    rates_by_ranks = {key[2]: rates for key, rates in history.items() if key[:2] == (parameters, workers)}
    rate, source = user_rates.get(stage, user_rates.get("")), "given"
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
        working_bytes=max(
            NUM_RECOVERY_CHECKPOINTS * estimate_checkpoint_bytes(config, in_update=True) for config in configs
        ),
        memory_bytes=max(estimate_run_memory(config, run_device) for config in configs),
        device=run_device,
        omits_activations=any(isinstance(config.model, CustomModelConfig) for config in configs),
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
                f"--rate {argument}: expected targets per second > 0, such as --rate 1.6e6 or --rate 20m=1.6e6."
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
        if run.state.startswith("finished") and run.rate is not None and run.num_parameters is not None:
            workers, ranks = run.settings.get("topology.num_workers") or 1, run.environment.get("processes") or 1
            rates.setdefault((run.num_parameters, int(workers), int(ranks)), []).append(run.rate)
    return rates


def estimate_checkpoint_bytes(config: RunConfig, *, in_update: bool = False) -> int:
    """Estimate a checkpoint's size: every worker's weights and optimizer state, plus gradients if `in_update`."""
    bytes_per_value = 8 if config.runtime.precision == "float64" else 4
    num_values = (1 + NUM_OPTIMIZER_STATES.get(config.optim.name, 2) + in_update) * num_parameters(config.model)
    if config.optim.name in ("muon", "normuon"):  # one momentum for the layers, AdamW for the embeddings
        num_values -= num_non_embedding_parameters(config.model)
    return (bytes_per_value * num_values + estimate_outer_state_bytes(config)) * (num_workers(config.topology) or 1)


def estimate_disk_bytes(config: RunConfig) -> int:
    """Estimate a finished run's size: final.pt, trunk.pt, epoch checkpoints and the recorded training dynamics."""
    training = config.training
    num_epoch_checkpoints = len(select_checkpoint_epochs(training, num_epochs=build_run_plan(config).num_epochs))
    workers = num_workers(config.topology) or 1
    bytes_per_value = 8 if config.runtime.precision == "float64" else 4
    weight_bytes = bytes_per_value * num_parameters(config.model) * (1 if workers == 1 else workers + 1)
    num_checkpoints = (training.checkpoint_policy != "none") + keeps_trunk(config) + num_epoch_checkpoints
    checkpoint_bytes = num_checkpoints * estimate_checkpoint_bytes(config) + num_epoch_checkpoints * weight_bytes
    return checkpoint_bytes + estimate_dynamics_bytes(config)


def estimate_dynamics_bytes(config: RunConfig) -> int:
    """Estimate the size of the stored gradients, updates and token losses. Other `dynamics` output is negligible."""
    dynamics, updates = config.dynamics, range(1, build_run_plan(config).num_updates + 1)
    num_excluded = sum(
        size for name, size in _count_parameter_elements(config.model).items() if name in dynamics.files_without
    )
    num_stored = num_parameters(config.model) - num_excluded
    vector_bytes = (2 if dynamics.stored_dtype == "bfloat16" else 4) * num_stored
    loss_bytes = get_token_dtype(config.model.vocab_size).itemsize * (config.data.fixed_tokens or 0)
    files = ((dynamics.gradients, vector_bytes), (dynamics.updates, vector_bytes), (dynamics.token_losses, loss_bytes))
    return sum(size * sum(is_due(cadence, update) for update in updates) for cadence, size in files if cadence)


def _count_parameter_elements(model: ModelConfig) -> dict[str, int]:
    """Count the elements of each named parameter without building the model, which would import torch."""
    if isinstance(model, CustomModelConfig):  # unknown, so files are forecast at their full size
        return {}
    shapes = parameter_shapes(model) if isinstance(model, SpeedrunConfig) else get_parameter_shapes(model)
    return {name: math.prod(shape) for name, shape in shapes.items()}


def check_data(runs: Sequence[ForecastRun]) -> list[str]:
    """Return the errors that `open_data` finds in the runs' token caches."""
    return open_data(runs)[1]


def open_data(runs: Sequence[ForecastRun]) -> tuple[list[RunInputs | None], list[str]]:
    """Open the token caches of all unfinished runs. Runs with the same data settings share one open cache.

    Returns:
        Each run's training plan (batch schedule) and token cache (None if the run is finished or its cache is
        unusable), and one error per unusable cache. The error includes the command that prepares the cache for the run
        that needs the most tokens.
    """
    run_inputs: list[RunInputs | None] = [None] * len(runs)
    caches: dict[object, TokenCache] = {}
    errors: dict[str, tuple[dict[str, object], str]] = {}
    unfinished = [index for index, run in enumerate(runs) if not is_done(run.config)]
    for logging in dict.fromkeys(runs[index].config.logging for index in unfinished):
        check_loggers(logging)
    plans = {index: build_run_plan(runs[index].config) for index in unfinished}
    for index in sorted(unfinished, key=lambda n: -(runs[n].config.data.fixed_tokens or plans[n].total_targets)):
        config, plan = runs[index].config, plans[index]
        cache_dir, cache_key = config.data.cache_dir, (repr(config.data), repr(config.model), plan.total_blocks)
        try:
            caches[cache_key] = caches.get(cache_key) or open_run_inputs(config, runs[index].overrides).cache
            run_inputs[index] = RunInputs(plan, caches[cache_key])
        except DataError as error:
            settings = select_settings(config, "recipe")  # the settings that affect the result
            first_settings, _ = errors.setdefault(cache_dir, (settings, str(error)))
            conflicts = [
                key
                for key in diff_settings(first_settings, settings)
                if key.startswith(CACHE_KEY_PREFIXES) and key not in LOADER_KEYS
            ]
            if conflicts:
                key = "data.name" if "data.name" in conflicts else conflicts[0]
                hint = f"Use one cache per value, such as data.cache_dir='{cache_dir}-${{{key}}}'"
                message = f"data.cache_dir={cache_dir}: one cache cannot serve several values of {key}. {hint}"
                errors[cache_dir] = first_settings, message
    return run_inputs, [message for _, message in errors.values()]


def format_forecast(forecasts: Sequence[Forecast]) -> str:
    """Format a table of each stage's jobs, model size, tokens, time, disk space and memory, with totals."""
    header = ("stage", "jobs", "parameters", "targets/run", "targets/s", "time/run", "time", "disk", "memory/run")
    rows = [header, *(_format_row(f) for f in forecasts)]
    hours = [f.hours for f in forecasts]
    total_hours = None if any(h is None for h in hours) else sum(h for h in hours if h is not None)
    jobs = sum(f.num_jobs for f in forecasts)
    tokens = sum(f.num_jobs * f.targets for f in forecasts)
    disk = formatting.format_memory(sum(f.disk_bytes for f in forecasts))
    if len(forecasts) > 1:
        rows.append(
            ("all", str(jobs), "", formatting.format_compact(tokens), "", "", _format_hours(total_hours), disk, "")
        )
    sources = "; ".join(f"{f.stage}: {f.source}" for f in forecasts)
    working_disk = formatting.format_memory(max(f.working_bytes for f in forecasts))
    accuracy = "accurate to about ±33%"
    if any(f.omits_activations for f in forecasts):
        accuracy += "; `>` marks a custom model, whose activations are unknown and not included"
    return (
        f"{align_columns(rows)}\n"
        f"throughput: {sources}. Times cover training only and assume sequential runs.\n"
        f"disk: size of the finished runs; a run needs up to {working_disk} more while it trains. memory: training "
        f"tensors on {forecasts[0].device}, {accuracy}."
    ) + "".join(f"\n{line}" for f in forecasts for line in _list_notes(f))


def _list_notes(forecast: Forecast) -> Iterator[str]:
    if forecast.num_ranks > 1:
        has_gpu_hours = forecast.device == "cuda" and forecast.hours is not None
        cost = f", {forecast.num_ranks * (forecast.hours or 0):.3g} GPU-hours in total" if has_gpu_hours else ""
        yield f"{forecast.stage}: {forecast.num_ranks} ranks per run{cost}. Throughput is per run, memory per rank."
    if forecast.trunks is not None:
        yield from forecast.trunks.describe()


def _format_row(forecast: Forecast) -> tuple[str, ...]:
    hours_per_run, workers = forecast.hours_per_run, "" if forecast.num_workers == 1 else f" x {forecast.num_workers}"
    size = f"{formatting.format_compact(forecast.num_parameters)}{workers}"
    costs = (
        _format_hours(hours_per_run),
        _format_hours(forecast.hours),
        formatting.format_memory(forecast.disk_bytes),
        ("> " if forecast.omits_activations else "") + formatting.format_memory(forecast.memory_bytes),
    )
    return (
        forecast.stage,
        str(forecast.num_jobs),
        size,
        formatting.format_compact(forecast.targets),
        _format_rate(forecast.rate),
        *costs,
    )


def _format_rate(rate: float | None) -> str:
    return "unknown" if rate is None else formatting.format_compact(rate)


def _format_hours(hours: float | None) -> str:
    return "unknown" if hours is None else format_duration(3600 * hours)
