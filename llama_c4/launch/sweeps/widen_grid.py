"""`widen=N` in a sweep: if the optimum may be outside the grid, extend the grid toward it, at most N times.

The new values depend only on the losses, so running the same command again resumes a killed or detached sweep.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from llama_c4.config import formatting
from llama_c4.config.composition.hydra_compose import read_widen
from llama_c4.config.conf_files import WIDEN_KEY
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_count
from llama_c4.config.identity import run_folder
from llama_c4.log import get_logger
from llama_c4.results.runs.final_losses import describe_mixed_corpus, get_final_loss
from llama_c4.results.runs.run_summary import SEED_KEY, read_run
from llama_c4.run.sweep import Job
from llama_c4.runtime.file_lookup import is_file
lazy from llama_c4.results.optima import estimate_optima, format_optimum
lazy from llama_c4.results.recipe_set import RecipeSet

logger = get_logger(__name__)

LR = "optim.lr"


@dataclass(frozen=True)
class Widening:
    """The rule for extending a grid.

    Attributes:
        key: The setting that gets new values.
        max_extensions: Maximum number of extensions.
    """

    key: str
    max_extensions: int


def split_widen(overrides: Sequence[str]) -> tuple[str | None, list[str]]:
    """Return the value of the `widen=N` override (None if absent) and the other overrides."""
    values = [override.partition("=")[2] for override in overrides if override.startswith(f"{WIDEN_KEY}=")]
    others = [override for override in overrides if not override.startswith(f"{WIDEN_KEY}=")]
    return values[-1] if values else None, others


def read_widening(override_value: str | None, jobs: Sequence[Job]) -> Widening | None:
    """Choose the key to extend: the learning rate if it is swept, or else the only swept numeric key.

    Args:
        override_value: The command line's value of `widen`, which takes precedence over the sweep file's.
    Returns:
        None if `widen` is unset or 0.
    Raises:
        ConfigError: The value is not an integer, no suitable key is swept, or the runs have no final loss.
    """
    max_extensions = read_widen(jobs[0].overrides) if override_value is None else override_value
    if max_extensions is None or str(max_extensions) == "0":
        return None
    setting = f"{WIDEN_KEY}={max_extensions}"
    if not str(max_extensions).isdecimal():
        raise ConfigError(f"{setting}: expected the maximum number of grid extensions, such as {WIDEN_KEY}=3.")

    values: dict[str, set[str]] = {}
    for job in jobs:
        for override in job.overrides:
            key, _, value = override.lstrip("+").partition("=")
            values.setdefault(key, set()).add(value)
    values.pop(SEED_KEY, None)
    keys = [key for key, swept in values.items() if len(swept) > 1 and all(map(_is_non_negative, swept))]
    if LR not in keys and len(keys) != 1:
        problem = f"{' and '.join(keys)} are swept" if keys else "no positive number is swept"
        raise ConfigError(
            f"{setting}: needs one numeric key to extend, but {problem}. Sweep one, such as {LR}=2e-3,4e-3."
        )
    if not all(job.config.evaluation.full_at_end for job in jobs):
        raise ConfigError(f"{setting}: needs the final loss of every run. Set evaluation.full_at_end=true.")
    return Widening(LR if LR in keys else keys[0], int(str(max_extensions)))


def _is_non_negative(text: str) -> bool:
    try:
        return float(text) >= 0
    except ValueError:
        return False


def extend_grid(jobs: Sequence[Job], key: str, *, may_grow: bool) -> list[list[str]]:
    """Print the optimum of `key`, and return the overrides of the jobs that extend the grid.

    Each combination of the other swept settings has its own optimum and is extended separately.

    Args:
        jobs: All jobs of the sweep so far.
        key: The setting that gets new values.
        may_grow: If False, only print the optima, which show where the grid is still too narrow.
    """
    folders = (run_folder(job.config) for job in jobs)
    started = (read_run(folder) for folder in folders if is_file(folder / "config.yaml"))
    runs = [run for run in started if run.is_stopped_early or get_final_loss(run) is not None]  # or diverged
    if len(runs) < len(jobs):
        missing_runs = format_count(len(jobs) - len(runs), "run")
        logger.info(
            f"{WIDEN_KEY}: {missing_runs} without a final loss, so the grid cannot be extended yet; "
            "run the same command to resume"
        )
        return []
    if mixed := describe_mixed_corpus(runs, over=key):
        logger.warning(
            f"{WIDEN_KEY}: the grid is not extended: {mixed}. Train all on one token cache, in another run.output_dir."
        )
        return []
    stopped = [
        _replace_value(job, key, run.settings.get(key, math.nan))
        for job, run in zip(jobs, runs, strict=True)
        if run.is_stopped_early
    ]
    if stopped:
        logger.info(f"{WIDEN_KEY}: left out {format_count(len(stopped), 'run')} that stopped early")

    analysis = estimate_optima(RecipeSet.from_runs(runs), key)
    new_overrides: list[list[str]] = []
    for optimum in analysis.responses:  # one per combination of the other swept settings
        best_run_folders = {run.path for run in optimum.runs}
        best_jobs = [job for job, run in zip(jobs, runs, strict=True) if run.path in best_run_folders]
        extension = []
        for value in optimum.values_outside:
            for job in best_jobs:
                overrides = _replace_value(job, key, value)
                if may_grow and overrides not in stopped:
                    extension.append(overrides)

        label = f"{key} ({formatting.escape_control_characters(optimum.label)})" if optimum.label else key
        extension_note = ""
        if extension:
            new_values = ", ".join(map(str, optimum.values_outside))
            extension_note = f"; {format_count(len(extension), 'more job')} with {new_values}"
        print(f"{label}: optimum {format_optimum(optimum)}{extension_note}", flush=True)
        new_overrides += extension
    return new_overrides


def _replace_value(job: Job, key: str, value: float) -> list[str]:
    """Return a job's overrides with another value for `key`."""
    overrides = []
    for override in job.overrides:
        if override.lstrip("+").startswith(f"{key}="):
            prefixed_key = override.partition("=")[0]
            overrides.append(f"{prefixed_key}={value}")
        else:
            overrides.append(override)
    return overrides
