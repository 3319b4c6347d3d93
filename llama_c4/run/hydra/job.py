"""Run a training call as a Hydra job. Does not import torch.

Hydra's `run_job` writes into the output directory first, but a run folder may be written only after it is claimed
(locked by this process). A job therefore has two phases. `run_hydra_job` sets up the process: environment,
`HydraConfig`, logging and run callbacks. Once the training code holds the lock, it enters `start_job`, which handles
`.hydra/`, log files, the working directory and job callbacks.

With `hydra/launcher=packed`, several jobs train together in one process.
"""

import contextlib
import dataclasses
import logging
import math
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from pathlib import Path

from hydra.core.utils import JobReturn, JobStatus
from hydra.utils import get_original_cwd
from omegaconf import DictConfig

from llama_c4.config.composition.hydra_compose import compose_hydra, use_as_hydra_config
from llama_c4.config.composition.hydra_internals import Callbacks, copy_hydra_node
from llama_c4.config.errors import ConfigError, DivergedError, StoppedError, TrainingError
from llama_c4.config.schema import RunConfig
from llama_c4.config.world import read_rank_info
from llama_c4.log import get_logger
from llama_c4.run.final_loss import read_loss
from llama_c4.run.hydra.description import HydraJob, build_full_config, build_run_nodes, describe_job
from llama_c4.run.hydra.job_logging import JobLog, configure_logging
from llama_c4.run.hydra.output_dir import select_task_config, warn_about_dropped_settings, write_output
from llama_c4.run.hydra.settings import (
    JobSettings,
    load_job_callbacks,
    make_launch_directory_importable,
    read_job_settings,
    read_logging,
)
from llama_c4.runtime.distributed.torchrun_env import share_startup_errors
from llama_c4.runtime.process_state import override_environment
from llama_c4.storage.checkpoint.run_folder import read_status

logger = get_logger(__name__)

_READ_ONCE_PREFIXES = ("CUDA_VISIBLE_DEVICES", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF", "OMP_", "MKL_")
"""Prefixes of environment variables that torch and its libraries read only once per process."""
_env_before_torch: dict[str, str] = {}


@dataclasses.dataclass
class ActiveJob:
    """A job for which this process has been set up by `activate_jobs`.

    Attributes:
        folder: The absolute path of the run folder.
        result: Set when `start_job` exits.
    """

    job: HydraJob
    folder: Path
    full_config: DictConfig
    settings: JobSettings
    callbacks: Callbacks
    log: JobLog
    task: Callable[..., object]
    result: JobReturn | None = None


_active: ContextVar[Sequence[ActiveJob]] = ContextVar("active_jobs", default=())


def find_active_job(folder: Path) -> ActiveJob | None:
    """Return the job that trains into a run folder; None if training was called outside a job."""
    folder = folder.absolute()
    for active in _active.get():
        if active.folder == folder:
            return active
    return None


def describe_resumed_job(config: RunConfig, folder: Path) -> HydraJob:
    """Build the job for `--resume`.

    It uses the default Hydra settings, because the settings stored in the run folder could execute arbitrary code.
    """
    if read_rank_info().rank == 0:
        warn_about_dropped_settings(folder)
    return dataclasses.replace(describe_job(config, []), resume=folder)


def run_hydra_job(job: HydraJob, train: Callable[[], int]) -> int:
    """Call `train` with the job's Hydra settings applied, and restore the process afterwards.

    Args:
        train: Trains `job.config` and returns the exit code. It should import torch itself, so that
            `hydra.job.env_set` applies first. Its exceptions propagate.
    Raises:
        ConfigError: A Hydra setting is invalid; nothing was written.
    """
    with ExitStack() as stack:
        with share_startup_errors():  # in a sweep, this rank would otherwise be one job ahead of the others
            (active,) = stack.enter_context(activate_jobs([job], train))
        stack.enter_context(use_as_hydra_config(active.full_config))
        if job.num is not None or not active.callbacks.callbacks:
            return train()
        arguments = {"config": active.full_config, "config_name": active.full_config.hydra.job.config_name}
        active.callbacks.on_run_start(**arguments)
        failure = None
        try:
            return train()
        except BaseException as error:
            failure = error
            raise
        finally:
            job_return = active.result or _build_return(active, failure)
            active.callbacks.on_run_end(**arguments, job_return=job_return)


@contextmanager
def activate_jobs(
    jobs: Sequence[HydraJob], task: Callable[..., object], *, in_pack: bool = False
) -> Iterator[list[ActiveJob]]:
    """Set up this process for one job, or for the jobs of the packed launcher.

    Args:
        task: Passed to callbacks as `task_function`.
        in_pack: True if the jobs train together in this process.
    Raises:
        ConfigError: A Hydra setting is invalid, or cannot be used by jobs that share a process.
    """
    configs, settings = read_jobs(jobs, in_pack=in_pack)
    process_settings = settings[0]  # the jobs of a pack agree on these
    in_sweep = jobs[0].num is not None
    is_rank_zero = read_rank_info().rank == 0

    with ExitStack() as stack:
        if is_rank_zero:
            _warn_about_late_variables(process_settings.env)
        stack.enter_context(override_environment({} if jobs[0].inherits_env else process_settings.env))
        stack.enter_context(make_launch_directory_importable())

        if not in_sweep and is_rank_zero:
            with use_as_hydra_config(configs[0]):
                hydra_logging = read_logging(configs[0], "hydra.hydra_logging")
            if hydra_logging:
                stack.enter_context(configure_logging("hydra.hydra_logging", hydra_logging))
                logging.getLogger("hydra").info("Launching 1 job: %s", " ".join(jobs[0].overrides))
        handlers = stack.enter_context(
            configure_logging("hydra.job_logging", process_settings.logging, process_settings.verbose)
        )
        log = JobLog(handlers, jobs[0].folder)

        active = []
        for job, config, job_settings in zip(jobs, configs, settings, strict=True):
            with use_as_hydra_config(config):
                if is_rank_zero:
                    callbacks = load_job_callbacks(config, in_sweep=in_sweep, in_pack=in_pack)
                else:
                    callbacks = Callbacks()
            active.append(ActiveJob(job, job.folder, config, job_settings, callbacks, log, task))
        stack.enter_context(_active.set(active))
        yield active


def read_jobs(jobs: Sequence[HydraJob], *, in_pack: bool) -> tuple[list[DictConfig], list[JobSettings]]:
    """Build each job's full config and read its settings. See `activate_jobs` for `in_pack` and the errors."""
    configs = [build_full_config(job) for job in jobs]
    settings = []
    for job, config in zip(jobs, configs, strict=True):
        with override_environment(job.copied_env), use_as_hydra_config(config):
            settings.append(read_job_settings(config))
    if in_pack:
        _check_packable(settings)
    return configs, settings


def _check_packable(settings: Sequence[JobSettings]) -> None:
    first = settings[0]
    conflicts = []
    if any(job.chdir for job in settings):
        conflicts.append("hydra.job.chdir=true: the jobs share one working directory. Set hydra.job.chdir=false")
    if any(job.env != first.env for job in settings):
        conflicts.append("hydra.job.env_set: the jobs share one environment. Give all jobs the same values")
    if any(job.logging != first.logging for job in settings):
        conflicts.append(
            "hydra.job_logging: the jobs share their log handlers and files. Select hydra/job_logging=stdout"
        )
    if any(job.verbose != first.verbose for job in settings):
        conflicts.append("hydra.verbose: the jobs share their loggers. Give all jobs the same value")

    if conflicts:
        alternative = "or use another launcher: hydra/launcher=packed runs all jobs in one process."
        raise ConfigError(*(f"{conflict}, {alternative}" for conflict in conflicts))


def _warn_about_late_variables(env: Mapping[str, str]) -> None:
    for name in env:
        if not name.startswith(_READ_ONCE_PREFIXES):
            continue
        if "torch" not in sys.modules:
            _env_before_torch[name] = env[name]
        elif env[name] != _env_before_torch.get(name, os.environ.get(name)):
            logger.warning(
                f"hydra.job.env_set.{name}={env[name]} may have no effect, because this process has already "
                "imported torch. Export it in the shell, or use -m hydra/launcher=submitit_local."
            )


@contextmanager
def start_job(config: RunConfig, folder: Path) -> Iterator[None]:
    """Start the job after rank 0 has claimed the run folder: write `.hydra/`, open log files and run job callbacks.

    All ranks apply `hydra.job.chdir`; the rest happens only on rank 0.

    Args:
        config: The effective settings, including any batch size that was lowered to fit the device's memory.
    """
    active = find_active_job(folder)
    if active is None:
        yield
        return

    full_config = active.full_config
    settings = active.settings
    if config != active.job.config:
        full_config.merge_with(build_run_nodes(config))
    working_directory = contextlib.chdir(folder) if settings.chdir else contextlib.nullcontext()
    with use_as_hydra_config(full_config), working_directory:
        if read_rank_info().rank > 0:
            yield
            return
        if settings.output is not None and active.job.resume is None:
            write_output(full_config, settings.output)
        active.log.open_files()
        if settings.logging or settings.verbose:
            logging.getLogger("llama_c4").info("Job %s runs in %s", full_config.hydra.job.name, active.folder)
            logging.getLogger("llama_c4").debug("Overrides: %s", " ".join(active.job.overrides))

        active.callbacks.on_job_start(config=full_config, task_function=active.task)
        failure = None
        try:
            yield
        except BaseException as error:
            failure = error
            raise
        finally:
            if active.callbacks.callbacks:
                active.result = _build_return(active, failure)
                active.callbacks.on_job_end(config=full_config, job_return=active.result)


@contextmanager
def scratch_job(active: ActiveJob | None = None) -> Iterator[None]:
    """Provide a `HydraConfig` with a temporary output directory, to validate user code before a folder is claimed.

    Args:
        active: The job that will run the code; None uses the default Hydra settings.
    """
    with tempfile.TemporaryDirectory(prefix="llama_c4-check-") as scratch, ExitStack() as stack:
        if active is None:
            full_config = compose_hydra([], job_num=0)
            full_config.hydra.run.dir = full_config.hydra.runtime.output_dir = scratch
        else:
            full_config = build_full_config(dataclasses.replace(active.job, resume=Path(scratch)))
        stack.enter_context(use_as_hydra_config(full_config))
        if active is not None and active.settings.chdir:
            stack.enter_context(contextlib.chdir(scratch))
        yield


def get_start_directory(active: ActiveJob | None) -> Path:
    """Return the working directory from before `hydra.job.chdir`. Call it inside `start_job`."""
    return Path(get_original_cwd()) if active is not None and active.settings.chdir else Path()


def _build_return(active: ActiveJob, failure: BaseException | None) -> JobReturn:
    """Build the `JobReturn`: COMPLETED with the loss if the run finished or diverged, and FAILED otherwise."""
    if isinstance(failure, DivergedError):
        value: object = math.inf
    elif failure is not None:
        value = failure
    else:
        status = read_status(active.folder)
        if status["state"] in ("finished", "diverged"):
            value = read_loss(active.folder)
        elif status["state"] == "interrupted":
            value = StoppedError(status["message"])
        else:
            value = TrainingError(status["message"])

    job_return = JobReturn(
        overrides=list(active.job.overrides),
        cfg=select_task_config(active.full_config),
        hydra_cfg=copy_hydra_node(active.full_config),
        working_dir=str(Path.cwd()),
        task_name=active.full_config.hydra.job.name,
        status=JobStatus.FAILED if isinstance(value, BaseException) else JobStatus.COMPLETED,
    )
    job_return.return_value = value
    return job_return
