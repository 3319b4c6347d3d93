"""Plan a sweep before any job runs: compose and validate every job, and give each a separate run folder.

The size limit of sweeps and campaign stages, checked before any job is composed.
"""

from __future__ import annotations

import dataclasses
import math
import os
import re
from collections.abc import Callable, Sequence
from fractions import Fraction
from itertools import product
from pathlib import Path

from hydra.core.global_hydra import GlobalHydra
from hydra.core.override_parser.types import RangeSweep
from hydra.errors import HydraException

from llama_c4.config.compose import compose_config, get_selected_choices, prepend_sweep_axes
from llama_c4.config.composition.hydra_compose import freeze_timestamps
from llama_c4.config.composition.hydra_files import initialize_hydra
from llama_c4.config.conf_files import split_config_dirs
from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_value
from llama_c4.config.identity import build_run_label, recipe_identity, run_folder, select_settings
from llama_c4.config.legacy_presets import (
    find_legacy_run,
    has_run,
    keep_legacy_directories,
    list_uncorrected_defaults,
    recompose_with_defaults,
    warn_uncorrected,
)
from llama_c4.config.overrides.parser import Override, read_overrides
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.rules import MAX_NAME_BYTES


@dataclasses.dataclass(frozen=True)
class Job:
    """One job of a sweep.

    Attributes:
        number: The job's index among the jobs that are submitted together. A sweeper may submit several such batches.
        overrides: All overrides of the job.
        label: The overrides that distinguish this job from the others.
        config: The job's validated configuration.
        hydra_job_num: `hydra.job.num`, which counts across all batches.
    """

    number: int
    overrides: tuple[str, ...]
    label: str
    config: RunConfig
    hydra_job_num: int = 0


def plan_sweep(overrides: Sequence[str], *, check: Callable[[RunConfig], object] = lambda config: None) -> list[Job]:
    """Compose and validate all jobs of a sweep, each with a separate run folder.

    `run.on_finished=refuse` becomes `skip`, so that repeating a sweep resumes it. Jobs with the same recipe (the
    settings that determine the results) would get the same run name, so their names get a suffix. Every other job uses
    the same folder as the equivalent single run.

    Args:
        overrides: Hydra overrides; comma-separated values are swept.
        check: Additional validation of each configuration. Raises ConfigError.

    Raises:
        ConfigError: The sweep cannot be parsed, some jobs are invalid (each is named), or two jobs are the same run.
    """
    return plan_jobs(expand_sweep(prepend_sweep_axes(overrides)), check=check)


def check_first_job(overrides: Sequence[str]) -> None:
    """Report an invalid sweep early, before the slow import of `llama_c4.launch`.

    Only the first job is composed. If it is invalid, all jobs are planned, which raises the errors of `plan_sweep`.
    """
    if read_overrides(overrides).errors or get_selected_choices(overrides)["hydra/sweeper"] != "basic":
        return  # only `llama_c4.launch` can parse `launch.*`, `widen` (grid extension) and sweeper plugins
    try:
        jobs = expand_sweep(prepend_sweep_axes(overrides))
    except ConfigError:  # a file may name a sweeper by its `_target_`
        return
    try:
        compose_config(jobs[0], job_num=0)
    except ConfigError:
        plan_jobs(jobs)


def expand_sweep(overrides: Sequence[str]) -> list[list[str]]:
    """List each job's overrides: the product of all axes, with the last varying fastest, as in Hydra's basic sweeper.

    Raises:
        ConfigError: An override is invalid or continuous, or the sweep has too many jobs.
    """
    request = read_overrides(overrides)
    errors, axes = list(request.errors), []
    with initialize_hydra(request.folders):
        for override in request.task:
            try:
                axes.append(_expand_axis(override))
            except ConfigError as error:
                errors += error.messages
    if errors:
        raise ConfigError(*errors)
    swept = [f"{axis[0].lstrip('+').partition('=')[0]} ({len(axis):,} values)" for axis in axes if len(axis) > 1]
    check_sweep_size(math.prod(map(len, axes)), " x ".join(swept))
    return [[*split_config_dirs(overrides)[0], *job, *(o.text for o in request.hydra)] for job in product(*axes)]


def _expand_axis(override: Override) -> list[str]:
    if override.prefix == "~":
        return [override.for_hydra]
    parsed = dataclasses.replace(override.parse(), config_loader=GlobalHydra.instance().config_loader())  # for glob()
    key = parsed.get_key_element()
    if not parsed.is_sweep_override():
        return [f"{key}={parsed.get_value_element_as_str()}"]
    fix = f"list the values: {override.key}=A,B"
    if not parsed.is_discrete_sweep():
        raise ConfigError(f"{override.text}: a grid needs discrete values; add hydra/sweeper=optuna, or {fix}")
    try:
        if isinstance(sweep := parsed.value(), RangeSweep) and sweep.step:  # may be too long to list
            start, stop, step = (Fraction(str(number)) for number in (sweep.start, sweep.stop, sweep.step))
            check_sweep_size(math.ceil((stop - start) / step), override.text)
        axis = [f"{key}={value}" for value in parsed.sweep_string_iterator()]
    except (HydraException, ValueError, TypeError) as error:
        raise ConfigError(f"{override.text}: cannot be expanded ({error}); {fix}") from error
    if not axis:
        raise ConfigError(f"{override.text}: has no values; {fix}")
    return axis


@freeze_timestamps()
def plan_jobs(
    expanded: list[list[str]],
    *,
    check: Callable[[RunConfig], object] = lambda config: None,
    earlier: Sequence[Job] = (),
    job_nums: Sequence[int] | None = None,
) -> list[Job]:
    """Plan jobs from one override list per job. All lists must have the same keys. See `plan_sweep`.

    If an older release started the sweep with a default that has since been corrected, jobs that have not started use
    the old default too, so that all runs of the sweep remain comparable.

    Args:
        expanded: The overrides of each job, as returned by `expand_sweep`.
        check: Additional validation of each configuration. Raises ConfigError.
        earlier: Previously planned jobs of the same sweep, which these jobs extend.
        job_nums: Each job's `hydra.job.num`; by default the numbering continues after `earlier`.
    """
    unset_overrides = keep_legacy_directories(expanded, is_sweep=True)
    expanded = [[*job, *unset_overrides] for job in expanded]
    labels = _build_labels(expanded)
    job_nums = job_nums or range(len(earlier), len(earlier) + len(expanded))
    jobs, errors = [], []
    old_defaults = {default for job in earlier for default in list_uncorrected_defaults(job.config, job.overrides)}
    for number, (job, label) in enumerate(zip(expanded, labels, strict=True)):
        try:
            config = compose_config(job, job_num=job_nums[number])
            if legacy_config := find_legacy_run(
                config, job, suffix=_format_name_suffix(label), job_num=job_nums[number]
            ):
                config = legacy_config
                old_defaults.update(list_uncorrected_defaults(legacy_config, job))
            if config.run.on_finished == "refuse":
                config = apply_settings(config, {"run.on_finished": "skip"})
            check(config)
            jobs.append(Job(number, tuple(job), label, config, job_nums[number]))
        except ConfigError as error:
            errors += [(f"job {number} ({label})", message) for message in error.messages]
    if errors:
        raise ConfigError(*merge_job_errors(errors, len(expanded), all_jobs_label="every job"))
    warn_uncorrected(old_defaults)
    for index, planned_job in enumerate(jobs):
        if old_defaults and not has_run(planned_job.config, suffix=_format_name_suffix(planned_job.label)):
            config = recompose_with_defaults(
                planned_job.config, planned_job.overrides, old_defaults, job_num=planned_job.hydra_job_num
            )
            config = apply_settings(config, {"run.on_finished": planned_job.config.run.on_finished})
            jobs[index] = dataclasses.replace(planned_job, config=config)
    return _assign_unique_folders(jobs)


def _format_name_suffix(label: str) -> str:
    return "-" + re.sub(r"[^A-Za-z0-9._-]+", "_", label)


def _build_labels(expanded: list[list[str]]) -> list[str]:
    """Label each job with the overrides that vary, such as `optim.lr=0.001 runtime.seed=2`, or all if none varies."""
    expanded = [[o for o in split_config_dirs(job)[1] if not re.match(r"[+~]*hydra[./]", o)] for job in expanded]
    varying = [len(set(values)) > 1 for values in zip(*expanded, strict=True)]
    included = varying if any(varying) else [True] * len(varying)
    return [
        " ".join(o.lstrip("+") for o, is_included in zip(job, included, strict=True) if is_included) or "defaults"
        for job in expanded
    ]


def merge_job_errors(errors: Sequence[tuple[str, str]], num_jobs: int, *, all_jobs_label: str) -> list[str]:
    """Merge identical errors into one message that lists the affected jobs.

    Args:
        errors: (job label, message) pairs.
        num_jobs: The total number of jobs.
        all_jobs_label: Replaces the list if all jobs are affected, such as "every job".
    """
    jobs_by_error: dict[str, list[str]] = {}
    for job, error in errors:
        jobs_by_error.setdefault(error, []).append(job)
    return [
        f"{all_jobs_label if len(jobs) == num_jobs else ', '.join(jobs)}: {error}"
        for error, jobs in jobs_by_error.items()
    ]


def _assign_unique_folders(jobs: list[Job]) -> list[Job]:
    """Add name suffixes to jobs that would share a run folder. Raise ConfigError if two still share one."""
    jobs_by_folder: dict[Path, list[Job]] = {}
    for job in jobs:
        jobs_by_folder.setdefault(run_folder(job.config), []).append(job)
    if len(jobs_by_folder) == len(jobs):
        return jobs
    renamed = {
        job.number: _add_name_suffix(job) if len(jobs_by_folder[run_folder(job.config)]) > 1 else job for job in jobs
    }
    folders: dict[Path, Job] = {}
    for job in renamed.values():
        first = folders.setdefault(run_folder(job.config), job)
        if first is not job:
            raise ConfigError(_explain_shared_folder(first, job, jobs))
    return list(renamed.values())


def _add_name_suffix(job: Job) -> Job:
    """Append the job's label to its generated run name. An explicit `run.name` is kept."""
    if job.config.run.name is not None:
        return job
    name = f"{build_run_label(job.config)}{_format_name_suffix(job.label)}"[:MAX_NAME_BYTES]
    return dataclasses.replace(job, config=apply_settings(job.config, {"run.name": name}))


def _explain_shared_folder(a: Job, b: Job, jobs: Sequence[Job]) -> str:
    folder, name = run_folder(a.config), a.config.run.name
    keys = "-".join(f"${{{key}}}" for key in _find_distinguishing_keys(jobs))
    hint = f"Set run.name=null to name each run after its settings, or use run.name='{name}-{keys}'"
    if recipe_identity(a.config) == recipe_identity(b.config):
        hint = "They are the same run; remove one of them."
    return f"jobs {a.number} ({a.label}) and {b.number} ({b.label}) would share the run folder {folder}. {hint}"


def _find_distinguishing_keys(jobs: Sequence[Job]) -> list[str]:
    """Find one setting per sweep axis whose value distinguishes the jobs.

    For an axis over a config group, use a key that all jobs have and whose value varies, preferably `GROUP.name`.
    """
    job_settings = [select_settings(job.config, "recipe") for job in jobs]
    axes = [override.split("=")[0] for override in jobs[0].label.split(" ") if not override.startswith("run.name=")]
    common_keys = set[str]().union(*job_settings).intersection(*job_settings).difference(axes)
    varying_keys = [key for key in common_keys if len({format_value(settings[key]) for settings in job_settings}) > 1]
    varying_keys.sort(key=lambda key: (not key.endswith(".name"), key))
    keys = [axis if "." in axis else next((k for k in varying_keys if k.startswith(f"{axis}.")), None) for axis in axes]
    return [key for key in keys if key is not None]


MAX_JOBS_ENV_VAR = "LLAMA_C4_MAX_JOBS"
DEFAULT_MAX_JOBS = 10_000


def check_sweep_size(num_jobs: int, source: str) -> None:
    """Raise ConfigError if `source`, such as a sweep's axes, expands to more jobs than the limit."""
    limit = os.environ.get(MAX_JOBS_ENV_VAR) or str(DEFAULT_MAX_JOBS)
    if not limit.isdecimal() or int(limit) < 1:
        raise ConfigError(f"{MAX_JOBS_ENV_VAR}={limit}: expected a positive integer (default: {DEFAULT_MAX_JOBS}).")
    if num_jobs > int(limit):
        raise ConfigError(
            f"{source}: {num_jobs:,} jobs exceed the limit of {int(limit):,}. Use fewer values, or set the environment "
            f"variable {MAX_JOBS_ENV_VAR}={num_jobs}."
        )
