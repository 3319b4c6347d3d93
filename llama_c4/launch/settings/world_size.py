"""Derive the ranks of a job from its allocation, and reject the settings that contradict it.

A training job has one rank per GPU or, without GPUs, one per task. Each rank is a task, so that SLURM's signals reach
it. The exception is a single-node job whose runs set `runtime.processes`: it stays one task, which spawns the other
ranks and shares its `cpus_per_task` with them. Such runs may leave GPUs idle, as in a scaling experiment.
"""

import dataclasses
import os
import re
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from llama_c4.config.dotted_keys import apply_settings
from llama_c4.config.errors import ConfigError
from llama_c4.config.formatting import format_count
from llama_c4.config.schema import RunConfig
from llama_c4.config.validation.rules import check_rules
from llama_c4.config.world import assume_world_size, read_rank_info
from llama_c4.launch.allocation import list_visible_gpus
from llama_c4.launch.settings.schema import LAUNCHER_PREFIX, TOTAL_GPUS, TOTAL_TASKS, LaunchConfig
from llama_c4.launch.slurm.sbatch import adopt_gpu_variables
from llama_c4.log import get_logger

logger = get_logger(__name__)

LAYOUT_FIELDS = ("tasks_per_node", "gpus", "gpus_per_task", "gres")
"""The fields that `assign_ranks` may change."""
MAX_RANKS = 1024
"""The upper limit of `runtime.processes`."""


class PlannedJob(Protocol):
    """A run that could be submitted: its config, the overrides that compose it, and its label."""

    @property
    def config(self) -> RunConfig: ...
    @property
    def overrides(self) -> Sequence[str]: ...
    @property
    def label(self) -> str: ...


def assign_ranks(launcher: str, resources: LaunchConfig, jobs: Sequence[PlannedJob]) -> LaunchConfig:
    """Return the resources of training jobs, with `tasks_per_node` set to the number of tasks that each node starts.

    Raises:
        ConfigError: The settings contradict each other, or a run cannot use that many ranks.
    """
    gpu_jobs = [job for job in jobs if job.config.runtime.device != "cpu"]
    if launcher != "slurm" and resources.nodes != 1:
        raise ConfigError(
            f"{resources.describe('nodes')}: the {launcher} launcher uses only this machine. "
            f"Set {LAUNCHER_PREFIX}nodes=1, or use hydra/launcher=submitit_slurm."
        )

    # On this machine, each rank gets one GPU unless the user has set their number.
    if launcher != "slurm" and resources.num_gpus is None and gpu_jobs and list_visible_gpus():
        num_ranks = max(resources.num_tasks, *(job.config.runtime.processes for job in gpu_jobs))
        if num_ranks > 1:
            source = f"{num_ranks} ranks with one GPU each"
            resources = dataclasses.replace(resources, gpus=num_ranks, sources=resources.sources | {"gpus": source})
    requested = resources  # without the GPUs that SBATCH_* variables request
    if launcher == "slurm":
        resources = adopt_gpu_variables(resources, os.environ)
    if resources.num_gpus and not gpu_jobs:
        logger.warning(f"{resources.describe_allocation()}: the GPUs stay idle, because runtime.device=cpu.")

    # The job stays one task if its runs spawn their ranks themselves.
    world_size = _count_ranks(resources)
    spawned = {job.config.runtime.processes for job in jobs}
    is_one_task = resources.num_tasks == 1 and resources.total_tasks in (None, 1)
    is_one_cpu_rank = world_size == 1 and not resources.num_gpus
    if is_one_task and (spawned == {world_size} or is_one_cpu_rank):
        return requested
    if is_one_task and jobs and all(map(_sets_processes, jobs)) and max(spawned) <= world_size:
        logger.warning(
            f"{resources.describe_allocation()}: a run with runtime.processes={min(spawned)} leaves some "
            "of these GPUs idle. Remove runtime.processes to use all of them."
        )
        return requested

    job_errors = [error for job in jobs for error in _check_job(job, resources, world_size)]
    errors = [*dict.fromkeys(job_errors), *_check_srun(resources, world_size)]
    if errors:
        raise ConfigError(*errors)
    return _split_into_tasks(resources, world_size)


def check_single_task(resources: LaunchConfig, jobs_name: str) -> None:
    """Raise ConfigError if jobs that run in one process request several tasks, and warn about their idle GPUs.

    Args:
        jobs_name: The kind of jobs, in the plural, for messages.
    """
    counts = {"nodes": resources.nodes, "tasks_per_node": resources.tasks_per_node, TOTAL_TASKS: resources.total_tasks}
    errors = [
        f"{resources.describe(field)}: expected 1, because {jobs_name} run in one process each. Set it to 1."
        for field, count in counts.items()
        if (count or 1) > 1
    ]
    if errors:
        raise ConfigError(*errors)
    if (resources.num_gpus or 0) > 1:
        hint = f"Set {LAUNCHER_PREFIX}gpus_per_node=1"
        logger.warning(f"{resources.describe_allocation()}: a job uses only 1 of these GPUs. {hint}.")


def check_single_submitter(what: str) -> None:
    """Raise ConfigError if torchrun or srun started several copies of this command, which would each start `what`."""
    if (size := read_rank_info().size) > 1:
        raise ConfigError(
            f"This process is one of {size} that torchrun or srun started, and each would start {what}. Run the "
            f"command once, without them; to give a job several ranks, use hydra/launcher=submitit_slurm or "
            f"submitit_local with {LAUNCHER_PREFIX}gpus_per_node={size}."
        )


def set_world_size(config: RunConfig, world_size: int) -> RunConfig:
    """Return the config with `runtime.processes` set to a job's number of ranks."""
    return apply_settings(config, {"runtime.processes": world_size})


def _count_ranks(resources: LaunchConfig) -> int:
    """Count the ranks of an allocation. Raises ConfigError if its GPUs, tasks and nodes do not match."""
    nodes = resources.nodes or 1
    allocation = resources.describe_allocation()
    world_size = resources.num_gpus or resources.total_tasks or resources.num_tasks
    if world_size % nodes:
        raise ConfigError(f"{allocation}: every node needs the same number of ranks. Request a multiple of {nodes}.")
    if resources.tasks_per_node not in (1, world_size // nodes):
        reason = f"{format_count(resources.tasks_per_node or 1, 'task')} per node for "
        reason += format_count(world_size // nodes, "GPU" if resources.num_gpus else "rank")
        field = "gpus_per_task" if resources.gpus_per_task else "tasks_per_node"
        hint = f"{LAUNCHER_PREFIX}{field}=1"
        raise ConfigError(f"{allocation}: {reason}, but each task is one rank with at most one GPU. Set {hint}.")
    if world_size > MAX_RANKS:
        raise ConfigError(f"{allocation}: gives {world_size} ranks, but at most {MAX_RANKS} are supported.")
    return world_size


def _sets_processes(job: PlannedJob) -> bool:
    return job.config.runtime.processes > 1 or any(text.lstrip("+") == "runtime.processes=1" for text in job.overrides)


def _check_job(job: PlannedJob, resources: LaunchConfig, world_size: int) -> Iterator[str]:
    runtime = job.config.runtime
    if world_size == 1 and runtime.device == "cpu":  # the job spawns its ranks and ignores its one GPU
        return
    ranks = f"{resources.describe_allocation()} gives each run {format_count(world_size, 'rank')}"
    if _sets_processes(job) and runtime.processes != world_size:
        yield f"runtime.processes={runtime.processes}: {ranks}. Remove runtime.processes, or change the allocation."
    elif runtime.processes != world_size:
        with assume_world_size(world_size):
            errors = check_rules(job.config)
        yield from (f"{ranks}: {error}" for error in errors)


def _check_srun(resources: LaunchConfig, world_size: int) -> Iterator[str]:
    tasks = f"{resources.describe_allocation()} needs {format_count(world_size, 'task')}, one per rank"
    if resources.total_tasks not in (None, world_size):
        yield f"{resources.describe(TOTAL_TASKS)}: {tasks}. Remove it."
    if world_size == 1:
        return
    if not resources.use_srun:
        yield f"{resources.describe('use_srun')}: {tasks}, which only srun can start. Set use_srun=true."
    if re.search(r"(^| )(-[nNKW]|--(nodes|ntasks|kill-on-bad-exit|wait\b))", " ".join(resources.srun_args or ())):
        yield (
            f"{resources.describe('srun_args')}: {tasks}, so the launcher sets srun's --nodes, --ntasks, "
            "--kill-on-bad-exit and --wait. Remove those options."
        )


def _split_into_tasks(resources: LaunchConfig, world_size: int) -> LaunchConfig:
    """Request the same GPUs with one task for each."""
    tasks_per_node = world_size // (resources.nodes or 1)
    changes: dict[str, Any] = {"tasks_per_node": tasks_per_node}
    if resources.gpus_per_task and world_size > 1:
        # SLURM would hide the node's other GPUs from each task, but NCCL's peer-to-peer transport needs them.
        changes |= {"gpus_per_task": None, "gpus": _set_count(resources.gpus_per_task, tasks_per_node)}
    elif resources.nodes != 1 and resources.num_gpus and list(resources.gpu_specs) == [TOTAL_GPUS]:
        # Otherwise SLURM may split the GPUs unevenly.
        changes["gpus"] = _set_count(resources.gpu_specs[TOTAL_GPUS], tasks_per_node)

    # Messages must not quote the user's spelling of a value that has changed.
    changed = {field for field, value in changes.items() if value != getattr(resources, field)}
    sources = {field: source for field, source in resources.sources.items() if field not in changed}
    return dataclasses.replace(resources, **changes, sources=sources)


def _set_count(gpus: int | str, count: int) -> int | str:
    """Replace the count in `[TYPE:]COUNT`."""
    gpu_type = str(gpus).rpartition(":")[0]
    return f"{gpu_type}:{count}" if gpu_type else count
