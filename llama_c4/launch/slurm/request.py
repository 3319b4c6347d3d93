"""Complete a job's request with the cores, memory and time limit that the user has left open.

A job gets the share of a node's cores and memory that goes with its GPUs, and its array's default time limit. All
three stay within the limits that the site publishes. Rules that it does not publish, such as those of a job_submit
plugin, are found with `sbatch --test-only`.
"""

import math
import os
from dataclasses import replace

from llama_c4.launch.job_arrays import MIN_DEFAULT_MINUTES, JobArray
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.sbatch import (
    REPLACED_VARIABLES,
    build_arguments,
    build_options,
    build_sbatch_environment,
    read_target_cluster,
)
from llama_c4.launch.slurm.site import Fields, Site, count_gpus, count_node_cores, count_node_memory
from llama_c4.log import get_logger, log_once

logger = get_logger(__name__)

USUAL_LIMITS_MINUTES = (24 * 60, 12 * 60, 8 * 60, 4 * 60, 2 * 60, MIN_DEFAULT_MINUTES)
"""The time limits to try if sbatch rejects a longer one."""
_UNCONFIGURED_MEMORY_MIB = 1
"""The `RealMemory` of a node for which the site has set none."""


def complete_request(array: JobArray, cluster: str | None) -> LaunchConfig:
    """Return the resources to request for each job of an array. Settings and `SBATCH_*` variables are kept.

    If sbatch rejects every choice, the preferred one is returned, so that the caller gets the error.

    Args:
        cluster: The SLURM cluster; None means this machine's.
    """
    site = Site(array.resources, build_sbatch_environment(os.environ, array.resources, cluster), cluster)
    resources = replace(array.resources, cpus=choose_cpus(site))
    memory_choices = _list_memory_choices(site, resources)
    time_choices = _list_time_choices(site, resources, array.default_minutes)
    preferred = replace(resources, mem=memory_choices[0], time=time_choices[0])
    if len(memory_choices) == 1 and len(time_choices) == 1:
        return preferred
    rejection = _find_rejection(site, preferred)
    if not rejection:
        return preferred
    for time in time_choices:
        for memory in memory_choices:
            request = replace(resources, mem=memory, time=time)
            if request != preferred and not _find_rejection(site, request):
                change = f"{_describe(preferred)} ({rejection}), so the jobs request {_describe(request)}"
                log_once(logger.info, f"sbatch rejects {change}")
                return request
    return preferred


def has_no_gpus(resources: LaunchConfig) -> bool:
    """Check whether SLURM lists the nodes of a job's partitions, and none has a GPU."""
    cluster = read_target_cluster(os.environ)
    site = Site(resources, build_sbatch_environment(os.environ, resources, cluster), cluster)
    return bool(site.nodes) and not site.gpu_nodes


def count_whole_node_gpus(resources: LaunchConfig) -> int:
    """Count the GPUs that a job holds if it gets whole nodes, at most. Return 0 if it shares its nodes."""
    cluster = read_target_cluster(os.environ)
    site = Site(resources, build_sbatch_environment(os.environ, resources, cluster), cluster)
    requests_whole_nodes = build_options(resources).get("exclusive") is True
    counts = []
    for node, partition in site.gpu_nodes:
        if requests_whole_nodes or site.allocates_whole_nodes(partition):
            counts.append(count_gpus(node))
    return (resources.nodes or 1) * max(counts, default=0)


def _find_rejection(site: Site, request: LaunchConfig) -> str:
    """Return sbatch's error for a request, unless the error is due to a full queue or to the nodes' current state."""
    rejection = scheduler.check_submission(build_arguments(request), site.environ)
    is_temporary = any(text in rejection for text in (*scheduler.SUBMIT_LIMITS, *scheduler.TRANSIENT_ERRORS))
    return "" if is_temporary else rejection


def _describe(request: LaunchConfig) -> str:
    memory = f"--mem={request.mem}" if request.mem else "no --mem"
    return f"--time={request.time} with {memory}" if request.time else memory


def choose_cpus(site: Site) -> int | None:
    """Return the physical cores per task, in proportion to the requested GPUs and within the site's limits.

    The number of cores per GPU is the minimum over the partition's nodes, so that one job per GPU always fits. The
    setting is kept if the user, `SBATCH_CPUS_PER_GPU` or the cluster's `DefCpuPerGPU` already determines the cores.
    """
    resources = site.resources
    if resources.cpus or resources.cpus_per_gpu or not resources.gpus_per_node or "SBATCH_CPUS_PER_GPU" in site.environ:
        return resources.cpus
    if not site.gpu_nodes or site.find_job_default("DefCpuPerGPU") is not None:
        return None
    num_tasks = resources.tasks_per_node or 1
    gpus_per_task = max(1, resources.gpus_per_node // num_tasks)
    max_threads = min(_find_limit_per_node(site, resources, partition, "cpu") for partition in site.partitions)
    choices = []
    for node, partition in site.gpu_nodes:
        # SLURM counts threads. With --hint=nomultithread, each requested CPU takes and is billed as a whole core.
        threads_per_core = int(node.get("ThreadsPerCore", 1))
        cores_per_gpu = count_node_cores(node, partition) // threads_per_core // count_gpus(node)
        max_cores_per_task = max_threads / threads_per_core / num_tasks
        choices.append(min(gpus_per_task * max(1, cores_per_gpu), max_cores_per_task))
    return max(1, math.floor(min(choices)))


def _find_limit_per_node(site: Site, resources: LaunchConfig, partition: Fields, resource: str) -> float:
    """Return how much of `cpu` or `mem` (in MiB) a job should request per node at most, by its QOS and association."""
    num_nodes = resources.nodes or 1
    limits = [
        site.find_tres_limit(partition, "MaxTRESPerNode", resource),
        site.find_tres_limit(partition, "MaxTRES", resource) / num_nodes,
    ]
    for name in ("MaxTRESPU", "MaxTRESPA", "GrpTRES"):  # these limit all running jobs together
        total = site.find_tres_limit(partition, name, resource)
        total_gpus = site.find_tres_limit(partition, name, "gres/gpu")
        limits.append(total / num_nodes)
        if 0 < total_gpus < math.inf:  # leave enough to use all of them
            limits.append(total / total_gpus * resources.gpus_per_node)
    return min(limits)


def _count_cpus_per_node(site: Site, resources: LaunchConfig) -> int:
    num_tasks = resources.tasks_per_node or 1
    if resources.cpus:
        return resources.cpus * num_tasks
    variable = site.environ.get("SBATCH_CPUS_PER_GPU", "")
    cpus_per_gpu = int(variable) if variable.isdigit() else resources.cpus_per_gpu
    cpus_per_gpu = cpus_per_gpu or site.find_job_default("DefCpuPerGPU") or 0
    return max(num_tasks, cpus_per_gpu * resources.gpus_per_node)


# --- memory -----------------------------------------------------------------------------------------------------------


def _list_memory_choices(site: Site, resources: LaunchConfig) -> list[str | None]:
    """List the values of `mem` to try, in order of preference. None leaves the memory to the site."""
    has_variable = any(f"SBATCH_{name}" in site.environ for name in REPLACED_VARIABLES["mem"])
    if resources.mem or resources.mem_per_cpu or resources.mem_per_gpu or has_variable or not resources.gpus_per_node:
        return [resources.mem]
    shares = []
    for node, _ in site.gpu_nodes:
        node_mib = count_node_memory(node)
        if node_mib <= _UNCONFIGURED_MEMORY_MIB:
            return [None]
        shares.append(node_mib // count_gpus(node) * resources.gpus_per_node)
    if not shares:
        return [None]
    limits = [_find_memory_limit(site, resources, partition) for partition in site.partitions]
    share_mib = math.floor(min(*shares, *limits))
    if share_mib < 1:  # --mem=0 would request the whole node
        return [None]
    if site.tracks_memory and site.find_job_default("DefMemPerGPU") is None:
        return [f"{share_mib}M", None]
    return [None, f"{share_mib}M"]


def _find_memory_limit(site: Site, resources: LaunchConfig, partition: Fields) -> float:
    """Return the most MiB per node that a job should request in a partition."""
    max_mib = site.find_max_memory(partition, _count_cpus_per_node(site, resources))  # above it, SLURM would add cores
    return min(max_mib, _find_limit_per_node(site, resources, partition, "mem"))


# --- time -------------------------------------------------------------------------------------------------------------


def _list_time_choices(site: Site, resources: LaunchConfig, default_minutes: int | None) -> list[str | None]:
    """List the values of `time` to try, in order of preference."""
    if resources.time is not None or default_minutes is None or "SBATCH_TIMELIMIT" in site.environ:
        return [resources.time]
    limits = [_find_max_minutes(site, resources, partition) for partition in site.partitions]
    # Keep the job eligible for all of its partitions, except those for very short jobs.
    usable_limits = [limit for limit in limits if limit >= MIN_DEFAULT_MINUTES]
    max_minutes = min(usable_limits, default=max(limits, default=math.inf))
    minutes = max(1, math.floor(min(default_minutes, max_minutes)))  # --time=0 would mean no limit
    shorter = [limit for limit in USUAL_LIMITS_MINUTES if limit < minutes]
    return [str(limit) for limit in (minutes, *shorter)]


def _find_max_minutes(site: Site, resources: LaunchConfig, partition: Fields) -> float:
    """Return the longest time limit with which the job can start in a partition."""
    limits = [site.find_max_wall_seconds(partition) / 60]
    if not site.ignores_partition_time:
        limits.append(scheduler.parse_time_limit(partition.get("MaxTime", "")) / 60)
    counts = {"cpu": _count_cpus_per_node(site, resources), "gres/gpu": resources.gpus_per_node, "node": 1}
    for resource, count_per_node in counts.items():
        if count_per_node:
            count = count_per_node * (resources.nodes or 1)
            limits.append(site.find_tres_limit(partition, "MaxTRESMins", resource) / count)
    return min(limits)
