"""Hydra launcher plugins through which a sweeper runs llama_c4's training jobs.

Hydra imports this module in every Hydra application of the Python environment, so it imports only Hydra and registers
no configs.
"""

from collections.abc import Sequence
from typing import Any

from hydra.core.utils import JobReturn
from hydra.errors import CompactHydraException
from hydra.plugins.launcher import Launcher
from hydra.types import HydraContext, TaskFunction
from omegaconf import DictConfig


class TrainingLauncher(Launcher):
    """Train the batches of trials that a sweeper proposes.

    This base class stands in for Hydra's basic launcher and for third-party launchers. The subclasses differ only in
    name: `hydra.launcher._target_` tells llama_c4 where to run the jobs.

    Jobs are stored as configurations rather than pickled functions, which lets them be requeued and resumed. An
    arbitrary task function therefore cannot run here: the task must be a `llama_c4.launch.search.search.Search`.
    """

    def __init__(self, **settings: Any) -> None:
        """Ignore the `hydra.launcher` settings: the task has already validated them and applies them itself."""

    def setup(self, *, hydra_context: HydraContext, task_function: TaskFunction, config: DictConfig) -> None:
        launch_trials = getattr(task_function, "launch_trials", None)
        if launch_trials is None:
            raise CompactHydraException(
                f"hydra.launcher._target_={__name__}.{type(self).__name__}: this launcher runs only the jobs of "
                f"`llama-c4 train -m` and cannot call {getattr(task_function, '__name__', task_function)}(). Select "
                "hydra/launcher=basic, or a general launcher such as hydra-submitit-launcher or hydra-joblib-launcher."
            )
        self._launch_trials = launch_trials

    def launch(self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int) -> Sequence[JobReturn]:
        """Return one result per job, whose value is the final validation loss (inf if the job diverged)."""
        return self._launch_trials(job_overrides, initial_job_idx)


class SlurmLauncher(TrainingLauncher):
    """Submit each batch as a SLURM job array."""


class LocalLauncher(TrainingLauncher):
    """Run each job in its own process on this machine."""


class DebugLauncher(TrainingLauncher):
    """Run the jobs in this process, with the same job records as the SLURM and local launchers."""


class PackedLauncher(TrainingLauncher):
    """Train the compatible jobs of a batch simultaneously in this process, batched on one device."""
