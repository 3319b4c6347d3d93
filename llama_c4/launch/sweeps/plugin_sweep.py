"""Run planned jobs with a third-party Hydra launcher, such as joblib.

The launcher is used only to distribute the jobs to its workers. It gets a placeholder config per job, so Hydra's
`run_job` writes no files and fires no callbacks. The task function then runs the real job in the same way as with every
other launcher.
"""

import copy
import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from types import FrameType
from typing import Any

from hydra.core.hydra_config import HydraConfig
from hydra.core.plugins import Plugins
from hydra.types import HydraContext
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException
lazy from joblib import effective_n_jobs

from llama_c4.config.composition.hydra_compose import compose_hydra, use_as_hydra_config
from llama_c4.config.composition.hydra_internals import Callbacks, ConfigLoaderImpl, restore_hydra_config
from llama_c4.config.errors import ConfigError, TrainingError
from llama_c4.launch.search.sweeper import check_plugin
from llama_c4.launch.sweeps.in_process import Train, train_job
from llama_c4.log import get_logger
from llama_c4.run.hydra.description import describe_jobs
from llama_c4.run.sweep import Job
from llama_c4.runtime.outcome import JobOutcome
from llama_c4.runtime.stop_signals import EXIT_INTERRUPTED, StopRequest
from llama_c4.runtime.user_code.pinned import PinnedCode, get_pinned_modules

logger = get_logger(__name__)

JOBLIB_LAUNCHER = "hydra_plugins.hydra_joblib_launcher.joblib_launcher.JoblibLauncher"


def check_plugin_launcher(config: DictConfig) -> None:
    """Raise ConfigError for an unknown key in `hydra.launcher`, or a joblib setting that cannot work."""
    check_plugin(config, "launcher")
    try:
        with use_as_hydra_config(config):
            settings = dict(config.hydra.launcher)
    except OmegaConfBaseException as error:
        raise ConfigError(f"{error.full_key}: {str(error).splitlines()[0]}. Set it to a valid value.") from error
    if settings["_target_"] != JOBLIB_LAUNCHER:
        return
    if settings.get("n_jobs") == 0:
        raise ConfigError("hydra.launcher.n_jobs=0: expected a number of workers, or -1 for one per CPU.")
    for key, expected in {"backend": "loky", "prefer": "processes", "require": None}.items():
        if settings.get(key) not in (None, expected):
            raise ConfigError(
                f"hydra.launcher.{key}={settings[key]}: jobs need the worker processes of joblib's default backend, "
                "loky. Remove this setting."
            )


def run_plugin_sweep(
    jobs: Sequence[Job], train: Train, num_trials: int | None = None
) -> Iterator[tuple[Job, JobOutcome]]:
    """Train the jobs and yield their outcomes.

    Raises:
        TrainingError: The launcher itself failed, for example because a worker was killed.
        SystemExit: This process received a stop signal.
    """
    config = _build_launcher_config(jobs)
    task = _Task(jobs, train, num_trials)
    context = HydraContext(config_loader=_PlaceholderLoader(), callbacks=Callbacks())
    hydra_config: Any = HydraConfig.instance()  # restored below, as a job run in this process replaces it
    outcomes: list[JobOutcome] = []
    with _ForwardingRequest() as stop:
        try:
            launcher = Plugins.instance().instantiate_launcher(hydra_context=context, task_function=task, config=config)
            results = launcher.launch([[f"job={job.number}"] for job in jobs], initial_job_idx=jobs[0].hydra_job_num)
            outcomes = [result.return_value for result in results]
        except Exception as error:  # plugins have no common exception type
            if not stop.requested:
                raise TrainingError(
                    f"{config.hydra.launcher._target_} failed: {type(error).__name__}: {error}\n"
                    "Check hydra.launcher, then run the same command to resume."
                ) from error
        finally:
            restore_hydra_config(hydra_config)
    if stop.requested:  # the signal ends the sweep with its own exit code, whatever the workers have reported
        logger.error("the sweep was stopped; run the same command to resume")
        raise SystemExit(stop.exit_code)
    yield from zip(jobs, outcomes, strict=True)


def _build_launcher_config(jobs: Sequence[Job]) -> DictConfig:
    """Return the `hydra` node with resolved launcher settings and without the job settings that the task applies."""
    config = compose_hydra(jobs[0].overrides, job_num=jobs[0].hydra_job_num)
    hydra = config.hydra
    hydra.sweep.dir = str(Path(jobs[0].config.run.output_dir).absolute())
    hydra.sweep.subdir = "."
    with use_as_hydra_config(config):
        OmegaConf.resolve(hydra.launcher)
        hydra.job.name = str(hydra.job.name)
    hydra.output_subdir = None
    hydra.job.chdir = False
    hydra.job.env_set = {}
    hydra.verbose = False
    hydra.hydra_logging = hydra.job_logging = {"root": None}
    if hydra.launcher._target_ == JOBLIB_LAUNCHER and hydra.launcher.get("n_jobs"):
        # Start no idle workers: a stop signal would kill them, and joblib would then kill the rest before they save.
        hydra.launcher.n_jobs = min(effective_n_jobs(hydra.launcher.n_jobs), len(jobs))
    return OmegaConf.masked_copy(config, "hydra")


class _PlaceholderLoader(ConfigLoaderImpl):
    """Serve a config that holds only the job's index, without composing."""

    def __init__(self) -> None:
        pass

    def load_sweep_config(self, master_config: DictConfig, sweep_overrides: list[str]) -> DictConfig:
        config = copy.deepcopy(master_config)
        config.merge_with_dotlist(list(sweep_overrides))
        return config


class _Task:
    """The task function, which the launcher may pickle and call in another process."""

    def __init__(self, jobs: Sequence[Job], train: Train, num_trials: int | None) -> None:
        hydra_jobs = describe_jobs((job.config, job.overrides, job.hydra_job_num) for job in jobs)
        self._jobs = list(zip(jobs, hydra_jobs, strict=True))
        self._train = train
        self._num_trials = num_trials
        self._driver_pid = os.getpid()
        self._stop_code = 0
        self._code = PinnedCode(get_pinned_modules())

    def __call__(self, placeholder: DictConfig) -> JobOutcome:
        if os.getppid() == self._driver_pid:
            self._stop_code = self._stop_code or _listen_in_worker().exit_code
        if self._stop_code:
            return JobOutcome("stopped", "not started", self._stop_code)
        job, hydra_job = self._jobs[placeholder.job]
        with self._code:
            train = partial(self._train, job.config, None)
            outcome = train_job(job, hydra_job, train, num_jobs=len(self._jobs), num_trials=self._num_trials)
        sys.stdout.flush()
        if os.getppid() == self._driver_pid and outcome.exit_code == EXIT_INTERRUPTED:
            return outcome  # Ctrl-C has already flagged this worker, and a stop in W&B concerns only this job
        if outcome.state == "stopped":
            self._stop_code = outcome.exit_code
            if os.getppid() == self._driver_pid:  # later jobs get a new copy of the task, so flag the process
                signal.raise_signal(signal.SIGTERM)
        return outcome


@cache
def _listen_in_worker() -> StopRequest:
    """Catch stop signals for the rest of the worker's life, so that a signal between jobs does not kill it."""
    return StopRequest().__enter__()


class _ForwardingRequest(StopRequest):
    """A stop request that lets worker processes save a checkpoint.

    It exits at once on a second Ctrl-C, or if the launcher has no workers on this machine.
    """

    def _handle(self, number: int, frame: FrameType | None) -> None:
        super()._handle(number, frame)
        workers = multiprocessing.active_children()
        if not workers:
            raise SystemExit(self.exit_code)
        for worker in workers:
            with suppress(ProcessLookupError):
                worker.terminate()
