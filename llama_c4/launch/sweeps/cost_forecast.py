"""What runs would take, told before they start: hours, disk, memory, and whether their tokens are there.

Nothing here is a promise. Hours come from a rate that is given, that of finished runs of the same size, or one that was
measured for such a run, and are those of training alone; where there is none, they are unknown.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Literal, Protocol

from llama_c4.checkpoint.epoch_policy import export_epochs
from llama_c4.config.errors import CheckpointError, ConfigError, DataError
from llama_c4.config.formatting import duration
from llama_c4.config.identity import differences, settings_of_kind
from llama_c4.config.schema import ModelConfig, RunConfig, SpeedrunConfig
from llama_c4.config.workers import num_workers
from llama_c4.data.cache import TokenCache
from llama_c4.dynamics.recording.cadence import is_due
from llama_c4.launch.local_gpus import visible_gpus
from llama_c4.metrics import formatting
from llama_c4.metrics.formatting import aligned
from llama_c4.model.accounting import num_non_embedding, num_parameters
from llama_c4.model.speedrun_layout import parameter_shapes
from llama_c4.results.run_summary import RunSummary, scan
from llama_c4.run.data_checks import Prepared, is_done, prepared
from llama_c4.run.estimate import memory_bytes, plan_of
from llama_c4.run.loggers import check_loggers

MOMENTS = {"sgd": 0, "heavy_ball": 1, "nesterov": 1, "sign": 1, "accum_adamw": 3}
"""Optimizer → state values per parameter, if not two as in AdamW."""
ROLLING_STATES = 2
"""Kept of a run that goes on; inside an update each holds the gradient too."""
CORPUS = ("data.", "model.vocab_size")
READING = (
    "data.loader",
    "data.shuffle_group_size",
    "data.buffer_size_mib",
    "data.fixed_tokens",
    "data.passes",
    "data.shuffle_blocks",
)
"""Of the recipe, what decides the tokens of a cache, and what of that only decides how they are read."""

Device = Literal["cpu", "cuda"]
Rates = Mapping[tuple[int, int], Sequence[float]]
"""(Parameters of a model, packed workers or 1) → targets per second of finished runs."""
Measured = Callable[[RunConfig], float | None]
"""Run → targets per second as a benchmark on the machine of the jobs found them, if there was one."""


def never_measured(config: RunConfig) -> float | None:
    """Of a machine that is not this one."""
    return None


class Planned(Protocol):
    """A run that could be submitted: its configuration, the overrides that it was composed of, its name for people."""

    @property
    def config(self) -> RunConfig: ...

    @property
    def overrides(self) -> Sequence[str]: ...
    @property
    def label(self) -> str: ...


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """Of one stage; each number is that of its largest run, times its jobs where it says so.

    Attributes:
        num_jobs: Most runs.
        num_parameters: Of a model.
        num_workers: Packed workers, or 1.
        targets: Of a run.
        rate: Targets per second; None where it is not known.
        source: Where the rate comes from.
        disk_bytes: What the runs leave, all together.
        working_bytes: What one run takes beside that while it goes on.
        memory_bytes: Of the device, for one run.
        device: On which that was reckoned.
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

    @property
    def hours_of_a_run(self) -> float | None:
        return None if self.rate is None else self.targets / self.rate / 3600

    @property
    def hours(self) -> float | None:
        """Of all runs, one after another."""
        return None if self.hours_of_a_run is None else self.num_jobs * self.hours_of_a_run


def forecasts(
    num_jobs: Mapping[str, int],
    runs: Mapping[str, Sequence[Planned]],
    *,
    given: Mapping[str, float],
    known: Rates,
    device: Device,
    measured: Measured = never_measured,
) -> list[Forecast]:
    """What each stage takes.

    Args:
        num_jobs: Stage → most runs of it.
        runs: Stage → every run that it could have.
        given: Stage → targets per second; the stage "" stands for all.
        known: Rates of finished runs.
        device: Of the jobs, where `runtime.device` leaves it open.
        measured: Where no run of the size has finished.
    """
    unknown = sorted(set(given) - {"", *runs})
    if unknown:
        raise ConfigError(f"--rate {unknown[0]}=…: there is no such stage; the stages are {', '.join(runs)}")
    return [
        _forecast(stage, num_jobs[stage], [run.config for run in planned], given, known, device, measured)
        for stage, planned in runs.items()
    ]


def expected_device(*, is_here: bool, gpus: int | None = None) -> Device:
    """What runs on this machine, or in jobs elsewhere with so many GPUs, compute on, as far as can be told."""
    return "cpu" if gpus == 0 or (is_here and not visible_gpus()) else "cuda"


def _forecast(
    stage: str,
    num_jobs: int,
    configs: Sequence[RunConfig],
    given: Mapping[str, float],
    known: Rates,
    device: Device,
    measured: Measured,
) -> Forecast:
    largest = max(configs, key=lambda config: plan_of(config).total_targets * num_parameters(config.model))
    parameters, workers = num_parameters(largest.model), num_workers(largest.topology) or 1
    rate, source = _rate(stage, given, known.get((parameters, workers), ()))
    if rate is None and (rate := measured(largest)) is not None:
        source = "a benchmark of such a run on this machine"
    kind: Device = "cpu" if largest.runtime.device == "cpu" else "cuda" if largest.runtime.device == "cuda" else device
    return Forecast(
        stage=stage,
        num_jobs=num_jobs,
        num_parameters=parameters,
        num_workers=workers,
        targets=plan_of(largest).total_targets,
        rate=rate,
        source=source,
        disk_bytes=num_jobs * max(kept_bytes(config) for config in configs),
        working_bytes=max(ROLLING_STATES * state_bytes(config, in_update=True) for config in configs),
        memory_bytes=max(memory_bytes(config, kind) for config in configs),
        device=kind,
    )


def _rate(stage: str, given: Mapping[str, float], rates: Sequence[float]) -> tuple[float | None, str]:
    for name in (stage, ""):
        if name in given:
            return given[name], "given"
    if not rates:
        return None, "no finished run of this size"
    return median(rates), f"median of {len(rates)} finished runs of this size"


def rates_of(words: Sequence[str]) -> dict[str, float]:
    """`1.6e6` or `20m=1.6e6` → stage, or "" for all, → targets per second. Raises ConfigError where it is neither."""
    found: dict[str, float] = {}
    for word in words:
        stage, _, number = word.rpartition("=")
        try:
            rate = float(number)
        except ValueError:
            rate = 0.0
        if not 0 < rate < float("inf"):
            raise ConfigError(
                f"--rate {word}: is no number of targets per second; type --rate 1.6e6 or --rate 20m=1.6e6"
            )
        found[stage] = rate
    return found


def known_rates(place: Path) -> Rates:
    """Rates of the finished runs below a folder; none where it is missing."""
    try:
        runs = scan(place)
    except CheckpointError:
        return {}
    rates: dict[tuple[int, int], list[float]] = {}
    for run in runs:
        if run.published is not None:  # measured on someone else's hardware
            continue
        if run.state.startswith("finished") and run.rate is not None and run.num_parameters is not None:
            rates.setdefault((run.num_parameters, _workers(run)), []).append(run.rate)
    return rates


def _workers(run: RunSummary) -> int:
    return int(run.settings.get("topology.num_workers") or 1)


def state_bytes(config: RunConfig, *, in_update: bool = False) -> int:
    """Of a state: weights and moments of every worker, inside an update their gradients too."""
    width = 8 if config.runtime.precision == "float64" else 4
    values = (1 + MOMENTS.get(config.optim.name, 2) + in_update) * num_parameters(config.model)
    if config.optim.name in ("muon", "normuon"):  # one momentum for the layers, AdamW for the embeddings
        values -= num_non_embedding(config.model)
    return width * values * (num_workers(config.topology) or 1)


def kept_bytes(config: RunConfig) -> int:
    """What a finished run keeps: final.pt and exports by its checkpoint policy, and the files of its dynamics."""
    training = config.training
    exports = len(export_epochs(training, num_epochs=plan_of(config).num_epochs))
    workers = num_workers(config.topology) or 1
    width = 8 if config.runtime.precision == "float64" else 4
    weights = width * num_parameters(config.model) * (1 if workers == 1 else workers + 1)
    states = (training.checkpoint_policy != "none") * state_bytes(config) + exports * (state_bytes(config) + weights)
    return states + dynamics_bytes(config)


def dynamics_bytes(config: RunConfig) -> int:
    """Files of gradients, updates and token losses; what else `dynamics` writes is small."""
    dynamics, updates = config.dynamics, range(1, plan_of(config).num_updates + 1)
    excluded = sum(size for name, size in _parameter_sizes(config.model).items() if name in dynamics.files_without)
    stored = num_parameters(config.model) - excluded
    vector = (2 if dynamics.stored_dtype == "bfloat16" else 4) * stored
    losses = 2 * (config.data.fixed_tokens or 0)
    files = ((dynamics.gradients, vector), (dynamics.updates, vector), (dynamics.token_losses, losses))
    return sum(size * sum(is_due(cadence, number) for number in updates) for cadence, size in files if cadence)


def _parameter_sizes(model: ModelConfig) -> dict[str, int]:
    """Count the elements of each named parameter without building the model, which would import torch."""
    if isinstance(model, SpeedrunConfig):
        return {name: math.prod(shape) for name, shape in parameter_shapes(model).items()}
    width = model.hidden_size
    layer = {f"attention.{name}": width**2 for name in ("wq", "wk", "wv", "wo")}
    layer |= {f"ffn.{name}": width * model.intermediate_size for name in ("w_gate", "w_up", "w_down")}
    layer |= {"attention_norm": width, "ffn_norm": width}
    layers = {
        f"layers.{index}.{name}.weight": size for index in range(model.num_layers) for name, size in layer.items()
    }
    return {"embedding.weight": model.vocab_size * width, **layers, "norm.weight": width}


def data_faults(runs: Sequence[Planned]) -> list[str]:
    """Why runs would find no tokens, as `open_data` tells it."""
    return open_data(runs)[1]


def open_data(runs: Sequence[Planned]) -> tuple[list[Prepared | None], list[str]]:
    """Look for the tokens of all runs that are not finished, and open them once for those that read them alike.

    Returns:
        Plan and tokens of every run, None where it is finished or finds none; and one fault for each cache that will
        not do, with the command that prepares it for the run that takes most of it.
    """
    works: list[Prepared | None] = [None] * len(runs)
    opened: dict[object, TokenCache] = {}
    faults: dict[str, tuple[dict[str, object], str]] = {}
    left = [number for number, run in enumerate(runs) if not is_done(run.config)]
    for logging in dict.fromkeys(runs[number].config.logging for number in left):
        check_loggers(logging)
    plans = {number: plan_of(runs[number].config) for number in left}
    for number in sorted(left, key=lambda n: -(runs[n].config.data.fixed_tokens or plans[n].total_targets)):
        config, plan = runs[number].config, plans[number]
        place, need = config.data.cache_dir, (repr(config.data), config.model, plan.total_blocks)
        try:
            opened[need] = opened.get(need) or prepared(config, runs[number].overrides).cache
            works[number] = Prepared(plan, opened[need])
        except DataError as error:
            recipe = settings_of_kind(config, "recipe")
            first, _ = faults.setdefault(place, (recipe, str(error)))
            other = [key for key in differences(first, recipe) if key.startswith(CORPUS) and key not in READING]
            if other:
                key = "data.name" if "data.name" in other else other[0]
                way = f"name one for each, such as data.cache_dir='{place}-${{{key}}}'"
                faults[place] = first, f"data.cache_dir={place}: cannot hold the tokens of each {key} at once; {way}"
    return works, [fault for _, fault in faults.values()]


def forecast_table(forecasts: Sequence[Forecast]) -> str:
    """Jobs, size, targets, hours, disk and memory of each stage, and their sum."""
    head = ("stage", "jobs", "parameters", "targets each", "targets/s", "time each", "time", "disk", "memory each")
    rows = [head, *(_forecast_row(f) for f in forecasts)]
    hours = [f.hours for f in forecasts]
    total = None if any(h is None for h in hours) else sum(h for h in hours if h is not None)
    jobs = sum(f.num_jobs for f in forecasts)
    targets = sum(f.num_jobs * f.targets for f in forecasts)
    disk = formatting.memory(sum(f.disk_bytes for f in forecasts))
    if len(forecasts) > 1:
        rows.append(("all", str(jobs), "", formatting.count(targets), "", "", _time(total), disk, ""))
    sources = "; ".join(f"{f.stage}: {f.source}" for f in forecasts)
    working = formatting.memory(max(f.working_bytes for f in forecasts))
    return (
        f"{aligned(rows)}\n"
        f"rates: {sources}. Times are of training alone, one run after another.\n"
        f"disk: what the runs leave; a run that goes on takes up to {working} more. memory: tensors of training on "
        f"{forecasts[0].device}, within a third."
    )


def _forecast_row(f: Forecast) -> tuple[str, ...]:
    each, workers = f.hours_of_a_run, "" if f.num_workers == 1 else f" x {f.num_workers}"
    size = f"{formatting.count(f.num_parameters)}{workers}"
    costs = (_time(each), _time(f.hours), formatting.memory(f.disk_bytes), formatting.memory(f.memory_bytes))
    return (f.stage, str(f.num_jobs), size, formatting.count(f.targets), _format_rate(f.rate), *costs)


def _format_rate(rate: float | None) -> str:
    return "unknown" if rate is None else formatting.count(rate)


def _time(hours: float | None) -> str:
    return "unknown" if hours is None else duration(3600 * hours)
