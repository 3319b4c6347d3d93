"""Resolve and validate the Hydra settings that apply while a job runs, and instantiate the job's callbacks."""

import copy
import dataclasses
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from hydra.experimental.callback import Callback
from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from llama_c4.config.composition.hydra_compose import use_as_hydra_config
from llama_c4.config.composition.hydra_internals import Callbacks
from llama_c4.config.errors import ConfigError
from llama_c4.run.hydra.description import HydraJob, build_full_config
from llama_c4.run.hydra.job_logging import JobLog, configure_logging, place_log_files
from llama_c4.run.hydra.output_dir import locate_output
from llama_c4.runtime.process_state import override_environment

_CALLBACK_EVENTS = [name for name in vars(Callback) if name.startswith("on_")]
_live_callbacks: WeakValueDictionary[str, Callbacks] = WeakValueDictionary()
"""Resolved `hydra.callbacks` settings → the callback instances of a sweep that is still running."""


class _UnsetVariableError(ConfigError):
    """An `${oc.env:...}` interpolation refers to a variable that is not set in this process."""


@dataclasses.dataclass(frozen=True)
class JobSettings:
    """Resolved settings of a job.

    Attributes:
        env: `hydra.job.env_set` and `env_copy`.
        logging: `hydra.job_logging` with absolute file names; None if it configures nothing.
        output: The absolute path of `hydra.output_subdir`.
    """

    env: dict[str, str]
    logging: dict[str, Any] | None
    verbose: bool | str | list[str]
    chdir: bool
    output: Path | None


def is_job_setting(key: str) -> bool:
    """Check whether a `hydra` key or config group configures the job itself, rather than how it is launched."""
    return re.match(r"hydra[./](job|job_logging|callbacks|verbose|output_subdir)\b", key) is not None


def resolve_setting(full_config: DictConfig, key: str) -> Any:
    """Resolve a key to plain containers. Raises ConfigError if an interpolation has no value."""
    try:
        value = OmegaConf.select(full_config, key, throw_on_missing=True)
        if OmegaConf.is_config(value):
            return OmegaConf.to_container(value, resolve=True, throw_on_missing=True)
        return value
    except OmegaConfBaseException as error:
        reason = str(error).splitlines()[0]
        error_class = _UnsetVariableError if "Environment variable" in reason else ConfigError
        raise error_class(f"{error.full_key or key}: cannot be resolved ({reason}). Give it a value.") from error


def read_logging(full_config: DictConfig, key: str) -> dict[str, Any] | None:
    """Resolve `hydra.job_logging` or `hydra.hydra_logging`. Return None if the `none` option is selected."""
    settings: dict[str, Any] = resolve_setting(full_config, key)
    if settings.get("root") is not None:
        return settings
    if settings == {"version": 1, "root": None, "disable_existing_loggers": False}:
        return None
    return settings | {"root": {}}  # Hydra skips the entire node if `root` is null


def read_job_settings(full_config: DictConfig) -> JobSettings:
    """Resolve the job settings of the current config. Raises ConfigError for an invalid value."""
    folder = Path(full_config.hydra.runtime.output_dir)
    env = {str(name): str(value) for name, value in resolve_setting(full_config, "hydra.job.env_set").items()}
    for name, value in env.items():
        if not name or "=" in name or "\0" in name + value:
            raise ConfigError(f"hydra.job.env_set.{name}: expected a variable name without '=', and no NUL bytes.")

    verbose = resolve_setting(full_config, "hydra.verbose")
    names = verbose if isinstance(verbose, list) else [verbose]
    if not isinstance(verbose, bool) and not all(isinstance(name, str) for name in names):
        raise ConfigError(f"hydra.verbose={verbose}: expected true, false, a logger name or a list of logger names.")

    resolve_setting(full_config, "hydra.job.name")  # only to report an error before the job starts
    logging = read_logging(full_config, "hydra.job_logging")
    chdir = bool(resolve_setting(full_config, "hydra.job.chdir"))
    if logging:
        logging = place_log_files(logging, folder, chdir=chdir)
    output = locate_output(folder, resolve_setting(full_config, "hydra.output_subdir"))
    return JobSettings(env=env, logging=logging, verbose=verbose, chdir=chdir, output=output)


def check_job_settings(full_config: DictConfig) -> None:
    """Validate the settings of jobs that start later, without writing files. Raises ConfigError."""
    config = copy.deepcopy(full_config)
    if OmegaConf.is_missing(config.hydra.runtime, "output_dir"):
        config.hydra.runtime.output_dir = str(Path("RUN").absolute())
    with use_as_hydra_config(config), make_launch_directory_importable():
        try:
            settings = read_job_settings(config)
        except _UnsetVariableError:  # e.g. SLURM_JOB_ID, which is set only in the job; the job repeats this check
            _instantiate_callbacks(config)
            return
        # Apply the environment first, because a callback's module may import torch, which reads it on import.
        with override_environment(settings.env), configure_logging("hydra.job_logging", settings.logging) as handlers:
            JobLog(handlers, Path(config.hydra.runtime.output_dir))  # keeps the log files closed
            _instantiate_callbacks(config)


def check_jobs(jobs: Iterable[HydraJob]) -> None:
    """Call `check_job_settings` once per distinct set of Hydra settings."""
    jobs_by_settings = {job.settings: job for job in jobs}
    for job in jobs_by_settings.values():
        check_job_settings(build_full_config(job))


def load_callbacks(full_config: DictConfig) -> Callbacks:
    """Instantiate `hydra.callbacks`. Raises ConfigError for an entry that does not produce a callback.

    While the caller holds the result, sweep jobs in this process that have the same callback settings use the same
    instances. A callback can therefore collect results in `on_job_end` and report them in `on_multirun_end`.
    """
    with use_as_hydra_config(full_config), make_launch_directory_importable():
        callbacks = _instantiate_callbacks(full_config)
        _live_callbacks[repr(resolve_setting(full_config, "hydra.callbacks"))] = callbacks
    return callbacks


def load_job_callbacks(full_config: DictConfig, *, in_sweep: bool, in_pack: bool) -> Callbacks:
    """Return the running sweep's callbacks if the callback settings match, and new instances otherwise.

    The jobs of a pack run at the same time in one process, so each gets shallow copies. An attribute assigned in
    `on_job_start` then belongs to one job, while a list that collects results remains shared.
    """
    sweep_callbacks = _live_callbacks.get(repr(resolve_setting(full_config, "hydra.callbacks")))
    if sweep_callbacks is None or not in_sweep:
        return _instantiate_callbacks(full_config)
    callbacks = Callbacks()
    callbacks.callbacks = [copy.copy(callback) if in_pack else callback for callback in sweep_callbacks.callbacks]
    return callbacks


def _instantiate_callbacks(full_config: DictConfig) -> Callbacks:
    callbacks = Callbacks()
    for name, settings in resolve_setting(full_config, "hydra.callbacks").items():
        key = f"hydra.callbacks.{name}"
        if settings is None:  # turns off a callback that a file defines
            continue
        if not isinstance(settings, dict) or "_target_" not in settings:
            raise ConfigError(f"{key}: expected a mapping with a _target_. Set {key}._target_=MODULE.CLASS.")
        target = f"{key}._target_={settings['_target_']}"
        try:
            callback = instantiate(full_config.hydra.callbacks[name])
        except Exception as error:  # user code can raise anything
            reason = " ".join(str(error.__cause__ or error).split())
            raise ConfigError(f"{target}: cannot be instantiated ({reason}). Fix the name or arguments.") from error
        if not any(hasattr(callback, event) for event in _CALLBACK_EVENTS):
            raise ConfigError(f"{target}: expected a subclass of hydra.experimental.callback.Callback.")
        callbacks.callbacks.append(callback)
    return callbacks


@contextmanager
def make_launch_directory_importable() -> Iterator[None]:
    """Make modules in the current directory importable, even after `hydra.job.chdir` has left it."""
    directory = os.fspath(Path.cwd())
    is_added = directory not in sys.path
    if is_added:
        sys.path.append(directory)
    try:
        yield
    finally:
        if is_added and directory in sys.path:
            sys.path.remove(directory)
