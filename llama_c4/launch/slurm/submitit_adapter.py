"""The one file that knows submitit: an array of jobs from a call and the slots it is for.

submitit writes the batch script, pickles (call, folder, stage, slot) of each task and starts it under srun, so that
signals reach python. Its own answer to signals is replaced by ours, and its results are not read.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import submitit

from llama_c4.config.errors import ConfigError
from llama_c4.launch.allocation import ANY
from llama_c4.launch.entry import slurm_job
from llama_c4.launch.paths import locate_submitit_folder
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.slurm.cpu_share import with_share_of_cores
from llama_c4.launch.slurm.environment import for_sbatch
from llama_c4.launch.slurm.sbatch import build_options
from llama_c4.launch.slurm.scheduler import SchedulerError
from llama_c4.runtime.torchrun_env import environment_with

DEAF = """bash -c 'trap "" USR2; exec "$@"' bash"""
"""Starts a program that the signal to stop cannot kill before it listens: there is nothing to save yet, and a job that
died of the signal would be a failed one."""


def submit_held(
    folder: Path,
    stage: str,
    call: str,
    slots: Sequence[int],
    *,
    resources: LaunchConfig,
    name: str,
    parallel: int | None,
    dependency: str | None,
    cluster: str | None,
) -> str:
    """Submit an array of jobs that do not start before they are released.

    Args:
        parallel: Most at a time; None for all.
        dependency: In sbatch's words.
        cluster: Where to, if a site has several; None is the one of this machine.
    Returns:
        The number of the array.
    Raises:
        SchedulerError: sbatch refused.
        ConfigError: There is no SLURM here.
    """
    environ = for_sbatch(os.environ, resources, cluster)
    resources = with_share_of_cores(resources, environ, cluster)
    python = f"{DEAF} {resources.python or shlex.quote(sys.executable)}"
    if not resources.use_srun:
        python = f"exec {python}"  # replaces the batch shell, which is the only process that gets the signal
    try:
        executor = submitit.SlurmExecutor(folder=locate_submitit_folder(folder, resources).resolve(), python=python)
    except RuntimeError as error:
        raise ConfigError("there is no srun here, so this is no machine of a SLURM cluster; choose local") from error
    executor.update_parameters(
        **_parameters(resources, len(slots), name=name, parallel=parallel, dependency=dependency)
    )
    where = str(folder.resolve())
    try:
        # submitit has no way to be given another environment for what it starts.
        with environment_with(dict.fromkeys(os.environ) | environ):
            jobs = executor.map_array(
                slurm_job, [call] * len(slots), [where] * len(slots), [stage] * len(slots), list(slots)
            )
    except (submitit.core.utils.FailedJobError, submitit.core.utils.FailedSubmissionError) as error:
        raise SchedulerError(f"sbatch refused {name}: {' '.join(str(error).split())}") from error
    return str(jobs[0].job_id).split("_")[0]


def _parameters(
    resources: LaunchConfig, num_jobs: int, *, name: str, parallel: int | None, dependency: str | None
) -> dict[str, Any]:
    """What submitit is told; None leaves an option out, also one that submitit has a number of its own for."""
    options = build_options(resources) | {
        "signal": f"{'' if resources.use_srun else 'B:'}USR2@{resources.signal_seconds}",
        "requeue": True,
        "kill-on-invalid-dep": "yes",
        "hold": True,
    }
    dependencies = [str(condition) for condition in (dependency, options.pop("dependency", None)) if condition]
    # Newer srun does not take the number of cores over from sbatch.
    srun_args = [] if resources.cpus is None else [f"--cpus-per-task={resources.cpus}"]
    if "export" in options:  # srun would apply the same filter to the variables that the setup commands export
        srun_args.append("--export=ALL")
    return {
        "job_name": name,
        "time": resources.time,
        "dependency": ",".join(dependencies) or None,
        "wckey": None,
        "array_parallelism": num_jobs if parallel is None else parallel,
        "setup": _setup(resources),
        "stderr_to_stdout": resources.stderr_to_stdout,
        "use_srun": resources.use_srun,
        "srun_args": [*srun_args, *(resources.srun_args or ())],
        "additional_parameters": options,
    }


def _setup(resources: LaunchConfig) -> list[str]:
    """Lines of bash in front of srun: the variables of the node's architecture, then what was asked for."""
    tree = dict(resources.environment or {})
    lines = _exports(tree.pop(ANY, {}))
    if tree:
        cases = [line for key, values in tree.items() for line in (f"{key})", *_exports(values), ";;")]
        lines += ['case "$(uname -m)" in', *cases, "esac"]
    return [*lines, *(resources.setup or ())]


def _exports(values: dict[str, str | int]) -> list[str]:
    return [f"export {name}={shlex.quote(str(value))}" for name, value in values.items()]
