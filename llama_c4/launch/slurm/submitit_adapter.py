"""Submit job arrays with submitit. This is the only module that imports it.

submitit writes the batch script, pickles each task's arguments to `slurm_job`, and starts one process per rank under
srun so that signals reach Python. We replace submitit's signal handlers and do not read its result files.
"""

import os
import shlex
import sys
from pathlib import Path
from typing import Any

import submitit

from llama_c4.config.errors import ConfigError
from llama_c4.launch.allocation import ANY_ARCHITECTURE
from llama_c4.launch.entry import slurm_job
from llama_c4.launch.manifest import Submission
from llama_c4.launch.paths import jobs_folder, locate_submitit_folder
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.slurm.requeue import REQUEST_VARIABLE, build_script_lines
from llama_c4.launch.slurm.sbatch import build_options, build_sbatch_environment
from llama_c4.launch.slurm.scheduler import SchedulerError
from llama_c4.launch.submitted_code import list_python_arguments
from llama_c4.runtime.atomic_io import sync_file
from llama_c4.runtime.process_state import override_environment

IGNORE_USR2 = """bash -c 'trap "" USR2; exec "$@"' bash"""
"""Command prefix that ignores the stop signal until Python installs its handler.

There is nothing to save before that, and a job killed by the signal would count as failed.
"""


def submit_held(folder: Path, submission: Submission, *, parallel: int | None, dependency: str | None) -> str:
    """Submit a SLURM job array on hold, so that it does not start until it is released.

    Args:
        folder: The folder of the jobs' files.
        parallel: Maximum number of concurrent tasks; None means no limit.
        dependency: The value of sbatch's `--dependency`.
    Returns:
        The array's job id.
    Raises:
        SchedulerError: sbatch rejected the job.
        ConfigError: SLURM is not installed on this machine.
    """
    name = submission.name
    num_jobs = len(submission.indices)
    resources = submission.resources
    environ = build_sbatch_environment(os.environ, resources, submission.slurm_cluster)
    python = f"{IGNORE_USR2} {resources.python or shlex.quote(sys.executable)}"
    if arguments := list_python_arguments(folder, submission.array.name, submission.indices[0]):
        python += f" {shlex.join(arguments)}"
    if not resources.use_srun:
        python = f"exec {python}"  # replaces the batch shell, which is the only process that gets the signal
    try:
        executor = submitit.SlurmExecutor(folder=locate_submitit_folder(folder, resources).resolve(), python=python)
    except RuntimeError as error:
        raise ConfigError(
            "srun: command not found, so this machine is not part of a SLURM cluster. Use the local launcher."
        ) from error
    parameters = _build_parameters(resources, num_jobs, name=name, parallel=parallel, dependency=dependency)
    environ.pop(REQUEST_VARIABLE, None)  # set if this process runs in a job
    if resources.use_srun:
        before, after = build_script_lines(jobs_folder(folder).resolve())
        parameters["setup"] += before
        parameters["teardown"] = after
    executor.update_parameters(**parameters)

    shared_arguments = (submission.array.call, str(folder.resolve()), submission.array.name)
    argument_lists = [[value] * num_jobs for value in shared_arguments]  # as for `map`, one list per parameter
    try:
        # submitit has no parameter for the environment of sbatch.
        with override_environment(dict.fromkeys(os.environ) | environ):
            jobs = executor.map_array(slurm_job, *argument_lists, submission.indices)
    except (submitit.core.utils.FailedJobError, submitit.core.utils.FailedSubmissionError) as error:
        reason = " ".join(str(error).split())
        raise SchedulerError(f"sbatch rejected {name}: {reason}", reason=reason) from error
    for job in jobs:  # the queue outlasts a crash of this machine, so the jobs' arguments must too
        sync_file(job.paths.submitted_pickle)
    return str(jobs[0].job_id).split("_")[0]


def _build_parameters(
    resources: LaunchConfig, num_jobs: int, *, name: str, parallel: int | None, dependency: str | None
) -> dict[str, Any]:
    """Build the executor's parameters. None omits an option, even one for which submitit has a default."""
    signal = "USR2" if resources.use_srun else "B:USR2"  # B: signals the batch shell instead of srun's tasks
    options = {
        **build_options(resources),
        "signal": f"{signal}@{resources.signal_seconds}",
        "kill-on-invalid-dep": "yes",
        "hold": True,
    }
    user_dependency = options.pop("dependency", None)
    dependencies = [str(condition) for condition in (dependency, user_dependency) if condition]

    # Recent versions of srun do not inherit --cpus-per-task from sbatch.
    srun_args = [] if resources.cpus is None else [f"--cpus-per-task={resources.cpus}"]
    if resources.num_tasks > 1:
        # A failed rank ends the step. A rank that exits cleanly must not, because rank 0 may still be saving.
        srun_args += [f"--ntasks={resources.num_tasks}", "--kill-on-bad-exit=1", "--wait=0"]
    if "export" in options:  # srun would apply the same filter to the variables that the setup commands export
        srun_args.append("--export=ALL")
    by_architecture = dict(resources.environment or {})
    exports = _format_exports(by_architecture.pop(ANY_ARCHITECTURE, {}))
    if by_architecture:
        exports.append('case "$(uname -m)" in')
        for architecture, variables in by_architecture.items():
            exports += [f"{architecture})", *_format_exports(variables), ";;"]
        exports.append("esac")

    return {
        "job_name": name,
        "time": resources.time,
        "dependency": ",".join(dependencies) or None,
        "wckey": None,
        "array_parallelism": num_jobs if parallel is None else parallel,
        "setup": [*exports, *(resources.setup or ())],
        "stderr_to_stdout": resources.stderr_to_stdout,
        "use_srun": resources.use_srun,
        "srun_args": [*srun_args, *(resources.srun_args or ())],
        "additional_parameters": options,
    }


def _format_exports(values: dict[str, str | int]) -> list[str]:
    return [f"export {name}={shlex.quote(str(value))}" for name, value in values.items()]
