"""The command `preflight`: what a run, a sweep or a campaign would take, and every reason why it could not go through.

Nothing is started and nothing is written, but for the measurement that is asked for.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from llama_c4.campaign.resources import configure_campaign
from llama_c4.config.compose import check_single_run, compose_config
from llama_c4.config.composition.hydra_compose import compose_command
from llama_c4.config.composition.search_path import split_folders
from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.config.identity import run_folder
from llama_c4.config.legacy_presets import as_begun
from llama_c4.config.schema import RunConfig
from llama_c4.config.sweep import Job, merge_faults
from llama_c4.launch.clusters import cluster_named
from llama_c4.launch.settings.launcher_config import parse_key
from llama_c4.launch.slurm.limits import too_short
from llama_c4.launch.stages import TRAIN_CALL, Stage
from llama_c4.launch.sweeps.cluster_sweep import STAGE
from llama_c4.launch.sweeps.cost_forecast import (
    Forecast,
    Planned,
    data_faults,
    expected_device,
    forecast_table,
    forecasts,
    known_rates,
    never_measured,
    rates_of,
)
from llama_c4.launch.sweeps.sweep import read_sweep
from llama_c4.metrics import formatting
from llama_c4.run.build import check_tuning, set_up_run, tuned_for
from llama_c4.run.data_checks import is_done, is_finished
from llama_c4.run.estimate import check_optimizer, memory_bytes, plan_of
from llama_c4.run.memory_fit import check_memory, choose_memory_settings, resolve_auto
from llama_c4.runtime.device_and_precision import build_runtime
from llama_c4.tuning.protocol import Protocol
from llama_c4.tuning.records import LARGEST_MEMORY_SHARE, RECORDS, add_record, check_records, recorded_rate
from llama_c4.tuning.tuner import run_candidate

MEASURED = Protocol(warmup=1, windows=1, updates=3, is_real=False, limit_seconds=600)
"""Enough for hours to one digit; `llama-c4 benchmark` is for finer comparisons."""


@dataclass(frozen=True, kw_only=True)
class Intent:
    """What would be started.

    Attributes:
        runs: Stage → every run that it could have.
        num_jobs: Stage → most runs that it will have.
        outputs: Where finished runs lie.
        cluster: Which has the jobs; None where this process trains.
        stages: As that cluster would get them.
    """

    runs: Mapping[str, Sequence[Planned]]
    num_jobs: Mapping[str, int]
    outputs: Path
    cluster: str | None = None
    stages: Sequence[Stage] = ()

    @property
    def is_here(self) -> bool:
        """Whether the runs would compute on this machine."""
        return self.cluster is None or cluster_named(self.cluster).is_here

    @property
    def configs(self) -> list[RunConfig]:
        return [run.config for runs in self.runs.values() for run in runs]


def run_preflight(
    words: Sequence[str],
    *,
    multirun: bool,
    on: str | None,
    rates: Sequence[str],
    measure: bool,
    records: Path = RECORDS,
) -> int:
    """Print what it would take.

    Args:
        words: Overrides, or the file of a campaign.
        multirun: They are those of a sweep.
        on: Cluster of a campaign; None is this machine.
        rates: Targets per second, as NUMBER or STAGE=NUMBER.
    Raises:
        ConfigError: It could not start, or not go through; with every fault.
    """
    names = [word for word in words if "=" not in word and not word.startswith("~")]
    overrides = [word for word in words if word not in names]
    keys = map(parse_key, split_folders(overrides)[1])
    is_campaign = len(names) == 1 and all(key.startswith(("hydra.", "hydra/", "launch.")) for key in keys)
    multirun = multirun or (not is_campaign and compose_command(words).is_multirun)
    if measure and (multirun or is_campaign):
        raise ConfigError("--measure times the updates of one run; leave it out, or take one run")
    if on is not None and not is_campaign:
        raise ConfigError(f"--on {on}: is for campaigns; a sweep says it by hydra/launcher={on}, or leave it out")
    intent = _campaign(Path(names[0]), overrides, on) if is_campaign else _sweep(words) if multirun else _run(words)
    if not intent.configs:
        print("all runs are finished already")
        return 0
    too_large = _too_large(intent.configs[0]) if measure else []
    if measure and not too_large:
        _measure(words, intent.configs[0], records)
    expected = forecasts(
        intent.num_jobs,
        intent.runs,
        given=rates_of(rates),
        known={} if measure else known_rates(intent.outputs),
        device=expected_device(
            is_here=intent.is_here, gpus=intent.stages[0].resources.num_gpus if intent.stages else None
        ),
        measured=(lambda config: _benchmarked(config, records)) if intent.is_here else never_measured,
    )
    if intent.is_here:
        expected = [_fit_forecast(forecast, intent.runs[forecast.stage]) for forecast in expected]
    free = _free_bytes(run_folder(intent.configs[0]))
    print(f"{forecast_table(expected)}\nfree: {formatting.memory(free)} of disk")
    if any(f.rate is None for f in expected):
        ways = iter(()) if multirun or is_campaign else _ways_to_measure(words)
        print(f"times are unknown without a rate: {next(ways, '--rate NUMBER')}")
    faults = [*_faults_of_runs(intent, _faults_to_start(intent)), *_faults_of_all(intent, expected, free)]
    if faults := [*dict.fromkeys((*too_large, *faults))]:
        raise ConfigError(*faults)
    print("nothing stands in the way")
    return 0


def _fit_forecast(forecast: Forecast, runs: Sequence[Planned]) -> Forecast:
    """Estimate the memory with the settings that the runs would choose on this machine's GPU, and print those."""
    try:
        fitted = [set_up_run(run.config) for run in runs]
    except ConfigError:  # reported by `_faults_to_start`
        return forecast
    if any(runtime.device.type != "cuda" for _, runtime in fitted):
        return forecast
    for note in dict.fromkeys(note for _, runtime in fitted for note in runtime.notes):
        print(note)
    needed = max(memory_bytes(resolve_auto(*run), "cuda") for run in fitted)
    return replace(forecast, device="cuda", memory_bytes=needed)


# --- what would be started --------------------------------------------------------------------------------------------


def _run(overrides: Sequence[str]) -> Intent:
    check_single_run(overrides)
    config = as_begun(compose_config(overrides), overrides)
    plan_of(config)
    check_optimizer(config.optim)
    job = Job(0, tuple(overrides), "run", config)
    return Intent(runs={"run": [job]}, num_jobs={"run": 1}, outputs=Path(config.run.output_dir))


def _sweep(overrides: Sequence[str]) -> Intent:
    """The jobs of a sweep that are not finished."""
    sweep = read_sweep(list(overrides))
    jobs = [job for job in sweep.jobs if not is_done(job.config)]
    launch = [] if sweep.launch is None else [sweep.launch]
    return Intent(
        runs={STAGE: jobs},
        num_jobs={STAGE: len(jobs)},
        outputs=Path(sweep.jobs[0].config.run.output_dir),
        cluster=None if sweep.launch is None else sweep.launcher,
        stages=[Stage(name=STAGE, num_slots=len(jobs), call=TRAIN_CALL, resources=own) for own in launch],
    )


def _campaign(file: Path, overrides: Sequence[str], on: str | None) -> Intent:
    outputs = Path("outputs")
    definition, _, cluster, candidates, stages = configure_campaign(
        file, overrides, outputs=outputs, on=on, default_launcher="local"
    )
    return Intent(
        runs=candidates,
        num_jobs={stage: definition.num_slots(stage) for stage in definition.stages},
        outputs=outputs,
        cluster=cluster,
        stages=stages,
    )


# --- rates ------------------------------------------------------------------------------------------------------------


def _benchmarked(config: RunConfig, records: Path) -> float | None:
    config, runtime = set_up_run(config)
    is_compiled = runtime.compile_mode is not None
    return recorded_rate(records, config, tuned_for=tuned_for(config, runtime), is_compiled=is_compiled)


def _too_large(config: RunConfig) -> list[str]:
    """Why the run cannot be timed here."""
    config, runtime = set_up_run(config)
    return _told(lambda: check_memory(config, runtime, share=LARGEST_MEMORY_SHARE))


def _ways_to_measure(words: Sequence[str]) -> Iterator[str]:
    """Commands that time a run here: as it is typed, and with the small micro-batches of a CPU."""
    for more in ([], ["runtime=cpu"]):
        if not _too_large(compose_config([*words, *more])):
            yield f"llama-c4 preflight --measure {shlex.join([*words, *more])}"


def _measure(overrides: Sequence[str], config: RunConfig, records: Path) -> None:
    """Time a few updates and write them down as a benchmark. Raises TrainingError where that fails."""
    check_records(records)
    runtime = build_runtime(config.runtime)
    size, is_compiled = config.training.micro_batch_size, runtime.compile_mode is not None
    settings = {"training.micro_batch_size": size, "runtime.compile": is_compiled}
    settings |= choose_memory_settings(config, runtime)
    result = run_candidate(overrides, settings, MEASURED).result
    add_record(records, overrides, settings, result)
    if result["status"] != "measured":
        raise TrainingError(f"--measure: {result['status']}: {result['reason']}")


# --- faults -----------------------------------------------------------------------------------------------------------

Faults = Callable[[RunConfig], list[str]]


def _faults_of_runs(intent: Intent, faults_of: Faults) -> list[str]:
    """The faults of every run, one of several told once."""
    found = [
        (f"{stage}: {run.label}", fault)
        for stage, runs in intent.runs.items()
        for run in runs
        for fault in faults_of(run.config)
    ]
    num_runs = len(intent.configs)
    return [fault for _, fault in found] if num_runs == 1 else merge_faults(found, num_runs, everywhere="every run")


def _faults_to_start(intent: Intent) -> Faults:
    """Why a run would be refused at its start, its tokens apart."""

    def faults_of(config: RunConfig) -> list[str]:
        place = run_folder(config)
        faults = _told(lambda: is_finished(config, place))
        if not intent.is_here:
            return faults
        try:
            config, runtime = set_up_run(config)
        except ConfigError as error:
            return [*faults, *error.faults]
        return [
            *faults,
            *_told(lambda: check_tuning(config, runtime)),
            *_told(lambda: check_memory(config, runtime)),
        ]

    return faults_of


def _told(check: Callable[[], object]) -> list[str]:
    """What a check refuses."""
    try:
        check()
    except ConfigError as error:
        return list(error.faults)
    except UserError as error:
        return [str(error)]
    return []


def _faults_of_all(intent: Intent, expected: Sequence[Forecast], free: int) -> Iterator[str]:
    """Tokens, disk, what the cluster refuses, time limits."""
    for runs in intent.runs.values():
        yield from data_faults(runs)
    needed = sum(f.disk_bytes for f in expected) + max(f.working_bytes for f in expected)
    if needed > free:
        yield (
            f"run.output_dir: needs {formatting.memory(needed)} of disk, and {formatting.memory(free)} are free; "
            "make space, "
            "name another folder, or keep less (training.checkpoint_policy, dynamics)"
        )
    if intent.cluster is not None:
        yield from cluster_named(intent.cluster).refusals(intent.stages)
    hours = {f.stage: f.hours_of_a_run for f in expected}
    for stage in intent.stages:
        each = hours.get(stage.name)
        if each is not None and (reason := too_short(stage.resources, 3600 * each)):
            yield f"{stage.name}: {reason}"


def _free_bytes(place: Path) -> int:
    there = next(folder for folder in (place, *place.absolute().parents) if folder.is_dir())
    return shutil.disk_usage(there).free
