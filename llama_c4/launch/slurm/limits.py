"""Fit a job's request to the cluster before submitting it.

Finds out whether SLURM would reject the job or keep it pending forever, how many jobs the submit limits admit, and
which share of a node's cores goes with the job's GPUs.
"""

from __future__ import annotations

import dataclasses
import math
import os
import re
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence

from llama_c4.config.formatting import format_count
from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.settings.schema import LAUNCHER_PREFIX, LaunchConfig, get_tags
from llama_c4.launch.slurm import scheduler
from llama_c4.launch.slurm.sbatch import GPU_VARIABLES, build_arguments, build_sbatch_environment, read_target_cluster
from llama_c4.log import get_logger

logger = get_logger(__name__)

_SECONDS_PER_FIELD = {1: (60,), 2: (60, 1), 3: (3600, 60, 1)}
"""Number of fields → seconds per field, for the formats MINUTES, MINUTES:SECONDS and HOURS:MINUTES:SECONDS."""
_MIB_PER_UNIT = {"K": 2**-10, "G": 2**10, "T": 2**20}
TRANSIENT_ERRORS = (
    "Requested node configuration is not available",
    "Requested nodes are busy",
    "Job can not start due to maintenance reservation",
    "Invalid time specified",  # a reservation that begins later
)
"""Errors of `sbatch --test-only` for a job that no node can run right now, but that sbatch would queue.

Any other error also makes the real sbatch fail.
"""
USER_SUBMIT_LIMITS = ("QOSMaxSubmitJobPerUserLimit", "AssocMaxSubmitJobLimit")
SUBMIT_LIMITS = (*USER_SUBMIT_LIMITS, "MaxSubmitJobsPerAccount", "QOSGrpSubmitJobsLimit", "AssocGrpSubmitJobsLimit")
"""SLURM's reason codes for too many pending and running jobs, of one user or of a group. Each array task counts."""

_GPU_GRES_PATTERN = re.compile(r"(?:^|,)gpu(?::[^:,(]+)?:(\d+)")
"""Matches the GPU counts in a node's `Gres`, such as `gpu:a100:4(S:0-1),nvme:1`."""
_SITE_DEFAULT = "DefCpuPerGPU"


def check_arrays(arrays: Sequence[JobArray]) -> list[str]:
    """Return the reasons why SLURM would reject the arrays or never start them.

    Arrays with identical resources share their messages. Two conditions are logged instead of returned: no node can run
    a job right now (for example because nodes are drained), and a job requests no GPU although the nodes have GPUs.
    """
    for setting in {s.resources.describe("max_num_timeout") for s in arrays if s.resources.max_num_timeout == 0}:
        logger.warning(
            f"{setting}: a job that reaches its time limit saves a checkpoint but is not requeued. "
            f"Set {LAUNCHER_PREFIX}max_num_timeout=null to resume automatically."
        )
    groups: dict[str, list[JobArray]] = {}
    for array in arrays:
        arguments = [*build_arguments(array.resources), str(array.resources.signal_seconds)]
        groups.setdefault(" ".join(arguments), []).append(array)
    return [
        f"{names}: {reason}"
        for group in groups.values()
        for names in [", ".join(array.name for array in group)]
        for reason in _check_resources(names, group[0].resources)
    ]


def parse_submit_limit(rejection: str) -> str:
    """Return the reason code of the submit limit in sbatch's error output, or "" if it names none."""
    return next((code for code in SUBMIT_LIMITS if code in rejection), "")


def find_submit_limit(resources: LaunchConfig, cluster: str | None, num_jobs: int = 1) -> str:
    """Return the reason code of the submit limit that an array of `num_jobs` tasks would exceed right now, or ""."""
    environ = build_sbatch_environment(os.environ, resources, cluster)
    arguments = [*build_arguments(add_cpu_share(resources, environ, cluster)), f"--array=0-{num_jobs - 1}"]
    return parse_submit_limit(scheduler.check_submission(arguments, environ))


def count_admitted(resources: LaunchConfig, cluster: str | None, num_jobs: int) -> int:
    """Find how many of `num_jobs` array tasks the submit limits admit right now, by bisection."""

    def is_rejected(count: int) -> bool:
        return bool(find_submit_limit(resources, cluster, count))

    if not is_rejected(num_jobs):
        return num_jobs
    return 0 if is_rejected(1) else 1 + bisect_left(range(2, num_jobs), True, key=is_rejected)


def _check_resources(array_names: str, resources: LaunchConfig) -> Iterator[str]:
    cluster = read_target_cluster(os.environ)
    environ = build_sbatch_environment(os.environ, resources, cluster)
    partitions = scheduler.query_partitions(environ.get("SBATCH_PARTITION", resources.partition), cluster)
    nodes = [(node, row) for row in partitions for node in scheduler.query_nodes(row.get("Nodes", ""), cluster)]
    requested = add_cpu_share(resources, environ, cluster)
    rejection = scheduler.check_submission(build_arguments(requested), environ)
    if code := parse_submit_limit(rejection):
        # Test again after squeue, because the user's last job may have ended in between.
        if (
            code in USER_SUBMIT_LIMITS
            and not scheduler.has_queued_jobs(cluster)
            and find_submit_limit(resources, cluster)
        ):
            hint = f"Choose another {LAUNCHER_PREFIX}account, qos or partition"
            yield f"sbatch accepts no job ({code}) although you have none in the queue, so the limit is 0. {hint}."
    elif rejection:
        is_node_error = any(message in rejection for message in TRANSIENT_ERRORS)
        fitting = {node["NodeName"] for node, row in nodes if is_node_error and _fits_on_node(node, row, requested)}
        if len(fitting) < (requested.nodes or 1):
            is_name_error = re.search("invalid|account|partition|qos", rejection, re.IGNORECASE)
            keys = get_tags("requests") if is_node_error else get_tags("is_site_name") if is_name_error else ()
            settings = ", ".join(requested.describe(key) for key in keys if getattr(requested, key))
            hint = f"no node has {settings}, so request less" if is_node_error else f"change or remove {settings}"
            hint = f"; {hint}" if settings else ""
            if fitting:
                hint = f"; {requested.describe('nodes')}, but the job fits on only {format_count(len(fitting), 'node')}"
            elif is_node_error and requested.tasks_per_node != 1:
                hint += f"; cpus_per_task counts for each of a node's {requested.tasks_per_node} tasks"
            cpu_note = f" (with cpus={requested.cpus}, a task's share of a node; set cpus_per_task to change it)"
            yield f"sbatch would reject this job: {rejection}{hint}{'' if requested == resources else cpu_note}"
            return
        logger.info(f"{array_names}: no node can run this job right now; it will stay pending until one can")
    gpus_unspecified = resources.num_gpus is None and not any(
        f"SBATCH_{name}" in environ for name in (*GPU_VARIABLES, "GRES")
    )
    if gpus_unspecified and any(count_gpus(node) for node, _ in nodes):
        logger.info(
            f"{array_names}: no GPU was requested, but some nodes have GPUs. "
            f"Set {LAUNCHER_PREFIX}gpus_per_node=1, or 0 for a CPU job."
        )
    key = "SBATCH_TIMELIMIT" if "SBATCH_TIMELIMIT" in environ else "time"
    time = environ.get(key, resources.time)
    if time is None:
        return
    limit = resources.describe(key) if key == "time" else f"{key}={time}"
    seconds, qos = parse_time_limit(time), environ.get("SBATCH_QOS", resources.qos)
    # Many clusters accept a job that exceeds its partition's time limit, and then never start it.
    is_too_long = bool(partitions) and all(parse_time_limit(row["MaxTime"]) < seconds for row in partitions)
    if is_too_long and not (qos is not None and scheduler.qos_overrides_time_limit(qos)):
        allowed = ", ".join(f"{row['PartitionName']} allows {row['MaxTime']}" for row in partitions)
        yield (
            f"{limit}: exceeds the partition's time limit ({allowed}), so the job would never start. Set a shorter "
            "time, or a qos that allows it."
        )
    if resources.signal_seconds is not None and seconds <= resources.signal_seconds:
        yield (
            f"{limit}: must exceed {resources.describe('signal_seconds')}, the time reserved for saving a checkpoint, "
            "or the job would be stopped as soon as it starts. Increase the time or reduce signal_delay_s."
        )


def _fits_on_node(node: Mapping[str, str], partition: Mapping[str, str], requested: LaunchConfig) -> bool:
    """Check whether a node's configuration satisfies a job's request, ignoring the node's current state."""
    gpus, usable_mib = requested.gpus_per_node, int(node["RealMemory"]) - int(node.get("MemSpecLimit", 0))
    tasks = requested.tasks_per_node or 1
    cpus = (requested.cpus or 0) * tasks or (requested.cpus_per_gpu or 0) * gpus or tasks
    memory = requested.mem or requested.mem_per_cpu or requested.mem_per_gpu or "0"
    multiplier = cpus if requested.mem_per_cpu else gpus if requested.mem_per_gpu else 1
    gpu_types = re.findall(r"([^:,]+):", ",".join(requested.gpu_specs.values()))
    features = set(re.split(r"[][&|,()*]+", requested.constraint or ""))
    return (
        count_node_cores(node, partition) >= cpus
        and count_gpus(node) >= gpus
        and all(f"gpu:{gpu_type}:" in node.get("Gres", "") for gpu_type in gpu_types)
        and usable_mib >= multiplier * int(memory.rstrip("KMGT")) * _MIB_PER_UNIT.get(memory[-1], 1)
        and (requested.constraint is None or bool(features & set(node["AvailableFeatures"].split(","))))
    )


def check_time_budget(resources: LaunchConfig, seconds: float) -> str | None:
    """Return an error if a run that takes `seconds` cannot finish within all permitted attempts; otherwise None."""
    restarts, timeouts = resources.restarts or 0, resources.max_num_timeout
    field, requeues = (
        ("restarts", restarts) if timeouts is None or timeouts > restarts else ("max_num_timeout", timeouts)
    )
    attempts = 1 + requeues
    if resources.time is None or seconds <= attempts * (
        parse_time_limit(resources.time) - (resources.signal_seconds or 0)
    ):
        return None
    return (
        f"a run takes about {seconds / 3600:.3g} hours, more than {resources.describe('time')} "
        f"with {resources.describe(field)} allows. Increase either setting."
    )


def parse_time_limit(text: str) -> float:
    """Convert a SLURM time to seconds. Zero and keywords such as UNLIMITED become infinity."""
    match = re.fullmatch(r"(?:(\d+)-)?(\d+(?::\d+){0,2})", text)
    if match is None:
        return math.inf
    fields = [int(field) for field in match[2].split(":")]
    units = (3600, 60, 1)[: len(fields)] if match[1] else _SECONDS_PER_FIELD[len(fields)]
    seconds = int(match[1] or 0) * 86_400 + sum(field * unit for field, unit in zip(fields, units, strict=True))
    return seconds or math.inf


def add_cpu_share(resources: LaunchConfig, environ: Mapping[str, str], cluster: str | None) -> LaunchConfig:
    """Return the resources with `cpus` (cores per task) set in proportion to the requested GPUs.

    The number of cores per GPU is the minimum over the partition's nodes, so that one job per GPU always fits. Nothing
    changes if the user, `SBATCH_CPUS_PER_GPU` or the cluster's `DefCpuPerGPU` already determines the cores.

    Args:
        environ: The environment of sbatch.
        cluster: The SLURM cluster; None means this machine's.
    """
    requested_gpus = resources.gpus_per_node
    if resources.cpus or resources.cpus_per_gpu or not requested_gpus or "SBATCH_CPUS_PER_GPU" in environ:
        return resources
    cores_per_gpu: list[int] = []
    for partition in scheduler.query_partitions(environ.get("SBATCH_PARTITION", resources.partition), cluster):
        if _SITE_DEFAULT in partition.get("JobDefaults", ""):
            return resources
        for node in scheduler.query_nodes(partition.get("Nodes", ""), cluster):
            gpus = count_gpus(node)
            if gpus >= requested_gpus:
                threads = int(node.get("ThreadsPerCore", 1))  # a core's threads cannot be split between jobs
                cores_per_gpu.append(max(1, count_node_cores(node, partition) // gpus // threads * threads))
    if not cores_per_gpu or _SITE_DEFAULT in scheduler.query_job_defaults(cluster):
        return resources
    cpus = max(1, requested_gpus // (resources.tasks_per_node or 1)) * min(cores_per_gpu)
    return dataclasses.replace(resources, cpus=cpus)


def count_node_cores(node: Mapping[str, str], partition: Mapping[str, str]) -> int:
    """Count the cores of a node that a partition's jobs can use, excluding those reserved for the system."""
    limit = partition.get("MaxCPUsPerNode", "")
    cores = int(node.get("CPUEfctv") or node["CPUTot"])
    return min(cores, int(limit)) if limit.isdigit() else cores


def count_gpus(node: Mapping[str, str]) -> int:
    """Count the GPUs of a node, given its fields from `scontrol show node`."""
    return sum(map(int, _GPU_GRES_PATTERN.findall(node.get("Gres", ""))))
