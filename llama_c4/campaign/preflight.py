"""The `preflight` command: forecast the cost of a run, sweep or campaign, and report why it would fail.

Nothing is started or written, except for the benchmark that `--measure` requests.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from llama_c4.campaign.definition import find_definition
from llama_c4.campaign.resources import configure_campaign
from llama_c4.config.compose import check_single_run, compose_config
from llama_c4.config.composition.hydra_compose import compose_command
from llama_c4.config.composition.search_path import split_config_dirs
from llama_c4.config.errors import ConfigError, TrainingError, UserError
from llama_c4.config.identity import run_folder
from llama_c4.config.legacy_presets import apply_legacy_presets
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.schema import CustomModelConfig, RunConfig
from llama_c4.config.sweep import Job, merge_job_errors
from llama_c4.launch.clusters import load_cluster
from llama_c4.launch.settings.launcher_config import parse_key
from llama_c4.launch.slurm.limits import check_time_budget
from llama_c4.launch.stages import TRAIN_CALL, Stage
from llama_c4.launch.sweeps.cluster_sweep import SWEEP_STAGE_NAME
from llama_c4.launch.sweeps.cost_forecast import (
    Forecast,
    ForecastRun,
    check_data,
    forecast_stages,
    format_forecast,
    list_configs,
    parse_rates,
    predict_device,
    read_throughputs,
    skip_benchmark_lookup,
)
from llama_c4.launch.sweeps.sweep import read_sweep
from llama_c4.launch.sweeps.trunk_plan import TrunkPlan, find_queued_trunks, plan_trunks
from llama_c4.log import get_logger
from llama_c4.metrics import formatting
from llama_c4.profiling.protocol import TimingProtocol
from llama_c4.profiling.records import (
    BENCHMARKS_FILE,
    LARGEST_MEMORY_SHARE,
    add_record,
    check_output_writable,
    find_recorded_rate,
)
from llama_c4.profiling.tuner import run_candidate
from llama_c4.run.build import check_tuning, describe_tuning_setup, set_up_run
from llama_c4.run.data_checks import is_done, is_finished
from llama_c4.run.estimate import build_run_plan, check_user_code, estimate_run_memory
from llama_c4.run.hydra.job import scratch_job
from llama_c4.run.memory_fit import check_memory, choose_memory_settings, resolve_auto
from llama_c4.run.model_checks import check_custom_model
from llama_c4.runtime.device_and_precision import Runtime, build_runtime

logger = get_logger(__name__)

QUICK_BENCHMARK = TimingProtocol(warmup=1, windows=1, updates=3, use_real_data=False, limit_seconds=600)
"""A short benchmark, accurate to one significant digit. Use `llama-c4 benchmark` for precise comparisons."""


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The runs and jobs that a command would start.

    Attributes:
        runs: Stage → all candidate runs.
        num_jobs: Stage → maximum number of runs.
        outputs: The directory whose finished runs provide throughputs for the forecast.
        cluster: The launcher that would queue the jobs; None if this process would train them.
        stages: The stages that the launcher would receive.
        trunks: The WSD trunks that the runs of a sweep or a single run would share.
    """

    runs: Mapping[str, Sequence[ForecastRun]]
    num_jobs: Mapping[str, int]
    outputs: Path
    cluster: str | None = None
    stages: Sequence[Stage] = ()
    trunks: TrunkPlan | None = None

    @property
    def is_local(self) -> bool:
        """True if the runs would train on this machine."""
        return self.cluster is None or load_cluster(self.cluster).is_local

    @property
    def configs(self) -> list[RunConfig]:
        return [run.config for runs in self.runs.values() for run in runs]

    def list_configs(self, stage: str) -> list[RunConfig]:
        """List a stage's configs, with the number of ranks that its jobs provide."""
        return list_configs(self.runs[stage], stage, self.stages)


def run_preflight(
    args: Sequence[str],
    *,
    multirun: bool,
    on: str | None,
    rates: Sequence[str],
    measure: bool,
    records: Path = BENCHMARKS_FILE,
) -> int:
    """Print the cost forecast and run all checks.

    Args:
        args: Overrides, and optionally a campaign file.
        multirun: Treat the overrides as a sweep.
        on: The launcher of a campaign; None means this machine.
        rates: Throughputs in tokens per second, as NUMBER or STAGE=NUMBER.
        measure: Benchmark a few updates on this machine to get the throughput.
        records: The file that stores benchmark results.
    Raises:
        ConfigError: The runs could not start or finish. All errors are listed.
    """
    campaign_files = [arg for arg in args if "=" not in arg and not arg.startswith("~")]
    overrides = [arg for arg in args if arg not in campaign_files]
    keys = map(parse_key, split_config_dirs(overrides)[1])
    # Next to run overrides, an argument that names no campaign is an override without its value, such as `optim.lr`.
    is_campaign = len(campaign_files) == 1 and (
        all(key.startswith(("hydra.", "hydra/", "launch.")) for key in keys)
        or _names_campaign(Path(campaign_files[0]), overrides)
    )
    multirun = multirun or (not is_campaign and compose_command(args).is_multirun)
    if measure and (multirun or is_campaign):
        raise ConfigError("--measure: applies only to a single run. Remove it, or pass the overrides of one run.")
    if on is not None and not is_campaign:
        raise ConfigError(f"--on {on}: applies only to campaigns. Remove it, or use hydra/launcher={on} for a sweep.")
    workload = (
        _plan_campaign(Path(campaign_files[0]), overrides, on)
        if is_campaign
        else _plan_sweep(args)
        if multirun
        else _plan_run(args)
    )
    if not workload.configs:
        print("all runs are already finished")
        return 0
    memory_errors = _check_benchmark_memory(workload.configs[0]) if measure else []
    if measure and not memory_errors:
        _run_benchmark(args, workload.configs[0], records)
    stage_forecasts = forecast_stages(
        workload.num_jobs,
        workload.runs,
        user_rates=parse_rates(rates),
        history={} if measure else read_throughputs(workload.outputs),
        device=predict_device(
            is_local=workload.is_local, gpus=workload.stages[0].resources.num_gpus if workload.stages else None
        ),
        lookup_benchmark=(lambda config: _read_benchmark(config, records))
        if workload.is_local
        else skip_benchmark_lookup,
        trunks=workload.trunks,
        stages=workload.stages,
    )
    if workload.is_local:
        stage_forecasts = [
            _refine_memory_forecast(forecast, workload.list_configs(forecast.stage)) for forecast in stage_forecasts
        ]
    free_bytes = _read_free_bytes(run_folder(workload.configs[0]))
    print(f"{format_forecast(stage_forecasts)}\nfree disk space: {formatting.format_memory(free_bytes)}")
    if any(f.rate is None for f in stage_forecasts):
        measure_commands = iter(()) if multirun or is_campaign else _suggest_measure_commands(args)
        print(f"times are unknown without a throughput; use {next(measure_commands, '--rate NUMBER')}")
    errors = [
        *_check_runs(workload, _build_startup_check(workload)),
        *_check_shared_resources(workload, stage_forecasts, free_bytes),
    ]
    if errors := [*dict.fromkeys((*memory_errors, *errors))]:
        raise ConfigError(*errors)
    print("all checks passed")
    return 0


def _refine_memory_forecast(forecast: Forecast, configs: Sequence[RunConfig]) -> Forecast:
    """Re-estimate the memory with the settings that the runs would auto-select on this GPU, and log those settings."""
    try:
        setups = [set_up_run(config) for config in configs]
    except ConfigError:  # the startup check reports it
        return forecast
    if any(runtime.device.type != "cuda" for _, runtime in setups):
        return forecast
    for note in dict.fromkeys(note for _, runtime in setups for note in runtime.notes):
        logger.info(note)
    memory_bytes = max(estimate_run_memory(resolve_auto(*run), "cuda") for run in setups)
    return replace(forecast, device="cuda", memory_bytes=memory_bytes)


# --- workloads --------------------------------------------------------------------------------------------------------


def _plan_run(overrides: Sequence[str]) -> Workload:
    check_single_run(overrides)
    config = apply_legacy_presets(compose_config(overrides), overrides)
    build_run_plan(config)
    check_user_code(config)
    job = Job(0, tuple(overrides), "run", config)
    return Workload(
        runs={"run": [job]}, num_jobs={"run": 1}, outputs=Path(config.run.output_dir), trunks=plan_trunks([config])
    )


def _plan_sweep(overrides: Sequence[str]) -> Workload:
    """Plan the unfinished jobs of a sweep."""
    sweep = read_sweep(list(overrides))
    jobs = [job for job in sweep.jobs if not is_done(job.config)]
    launch = [] if sweep.launch is None else [sweep.launch]
    cluster = None if sweep.launch is None else sweep.launcher
    queued = [] if cluster is None else find_queued_trunks(jobs, on=cluster)
    return Workload(
        runs={SWEEP_STAGE_NAME: jobs},
        num_jobs={SWEEP_STAGE_NAME: len(jobs)},
        outputs=Path(sweep.jobs[0].config.run.output_dir),
        cluster=cluster,
        trunks=plan_trunks([job.config for job in jobs], queued=queued),
        stages=[
            Stage(name=SWEEP_STAGE_NAME, num_slots=len(jobs), call=TRAIN_CALL, resources=resources)
            for resources in launch
        ],
    )


def _names_campaign(path: Path, overrides: Sequence[str]) -> bool:
    try:
        find_definition(path, read_overrides(overrides).folders)
    except ConfigError:
        return path.suffix in (".yaml", ".yml")
    return True


def _plan_campaign(file: Path, overrides: Sequence[str], on: str | None) -> Workload:
    outputs = Path("outputs")
    definition, _, cluster, candidates, stages = configure_campaign(
        file, overrides, outputs=outputs, on=on, default_launcher="local"
    )
    return Workload(
        runs=candidates,
        num_jobs={stage: definition.max_runs(stage) for stage in definition.stages},
        outputs=outputs,
        cluster=cluster,
        stages=stages,
    )


# --- throughput -------------------------------------------------------------------------------------------------------


def _read_benchmark(config: RunConfig, records: Path) -> float | None:
    config, runtime = set_up_run(config)
    is_compiled = runtime.compile_mode is not None
    return find_recorded_rate(
        records, config, tuned_for=describe_tuning_setup(config, runtime), is_compiled=is_compiled
    )


def _check_benchmark_memory(config: RunConfig) -> list[str]:
    """Return the memory errors that prevent benchmarking the run on this machine."""
    config, runtime = set_up_run(config)
    return _collect_errors(lambda: check_memory(config, runtime, share=LARGEST_MEMORY_SHARE))


def _suggest_measure_commands(args: Sequence[str]) -> Iterator[str]:
    """Yield the `--measure` commands that fit in memory: first with `args`, then with runtime=cpu (smaller batches)."""
    for extra in ([], ["runtime=cpu"]):
        if not _check_benchmark_memory(compose_config([*args, *extra])):
            yield f"llama-c4 preflight --measure {shlex.join([*args, *extra])}"


def _run_benchmark(overrides: Sequence[str], config: RunConfig, records: Path) -> None:
    """Time a few updates and add the result to the file `records`. Raises TrainingError on failure."""
    check_output_writable(records)
    runtime = build_runtime(config.runtime)
    micro_batch_size, is_compiled = config.training.micro_batch_size, runtime.compile_mode is not None
    settings = {"training.micro_batch_size": micro_batch_size, "runtime.compile": is_compiled}
    settings |= choose_memory_settings(config, runtime)
    result = run_candidate(overrides, settings, QUICK_BENCHMARK).result
    add_record(records, overrides, settings, result)
    if result["status"] != "measured":
        raise TrainingError(f"--measure: {result['status']}: {result['reason']}")


# --- checks -----------------------------------------------------------------------------------------------------------

RunCheck = Callable[[RunConfig], list[str]]


def _check_runs(workload: Workload, check_run: RunCheck) -> list[str]:
    """Check every run, reporting an error that several runs share only once."""
    labelled_errors = [
        (f"{stage}: {run.label}", message)
        for stage, runs in workload.runs.items()
        for run, config in zip(runs, workload.list_configs(stage), strict=True)
        for message in check_run(config)
    ]
    num_runs = len(workload.configs)
    return (
        [message for _, message in labelled_errors]
        if num_runs == 1
        else merge_job_errors(labelled_errors, num_runs, all_jobs_label="every run")
    )


def _build_startup_check(workload: Workload) -> RunCheck:
    """Build the check for the errors that would stop a run at startup, other than token cache errors."""

    def check_run(config: RunConfig) -> list[str]:
        folder = run_folder(config)
        errors = _collect_errors(lambda: is_finished(config, folder))
        if not workload.is_local:
            return errors
        try:
            config, runtime = set_up_run(config)
        except ConfigError as error:
            return [*errors, *error.messages]
        memory_errors = _collect_errors(lambda: check_memory(config, runtime))
        return [
            *errors,
            *_collect_errors(lambda: check_tuning(config, runtime)),
            *(memory_errors or _collect_errors(lambda: check_model(config, runtime))),
        ]

    def check_model(config: RunConfig, runtime: Runtime) -> None:
        if isinstance(config.model, CustomModelConfig):
            with scratch_job():
                notes = check_custom_model(config, replace(runtime, notes=())).notes
            for note in notes:
                if note not in logged_notes:
                    logged_notes.add(note)
                    logger.info(note)

    logged_notes: set[str] = set()
    return check_run


def _collect_errors(check: Callable[[], object]) -> list[str]:
    """Run a check and return its error messages instead of raising."""
    try:
        check()
    except ConfigError as error:
        return list(error.messages)
    except UserError as error:
        return [str(error)]
    return []


def _check_shared_resources(workload: Workload, stage_forecasts: Sequence[Forecast], free_bytes: int) -> Iterator[str]:
    """Check the token caches, the disk space, the launcher's limits and the time limits."""
    yield from check_data([run for runs in workload.runs.values() for run in runs])
    # `working_bytes`: temporary disk space that a run needs while it trains.
    required_bytes = sum(f.disk_bytes for f in stage_forecasts) + max(f.working_bytes for f in stage_forecasts)
    if required_bytes > free_bytes:
        yield (
            f"run.output_dir: needs {formatting.format_memory(required_bytes)} of disk space, but only "
            f"{formatting.format_memory(free_bytes)} is free. Free some space, choose another folder, or store less "
            "(training.checkpoint_policy, dynamics)."
        )
    if workload.cluster is not None:
        yield from load_cluster(workload.cluster).check_stages(workload.stages)
    hours_by_stage = {f.stage: f.hours_per_run for f in stage_forecasts}
    for stage in workload.stages:
        hours_per_run = hours_by_stage.get(stage.name)
        if hours_per_run is not None and (reason := check_time_budget(stage.resources, 3600 * hours_per_run)):
            yield f"{stage.name}: {reason}"


def _read_free_bytes(path: Path) -> int:
    existing = next(folder for folder in (path, *path.absolute().parents) if folder.is_dir())
    return shutil.disk_usage(existing).free
