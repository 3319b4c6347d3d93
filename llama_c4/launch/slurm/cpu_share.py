"""Give a SLURM job that requests GPUs but no CPUs a proportional share of a node's cores."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping

from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.slurm import scheduler

_GPU_GRES_PATTERN = re.compile(r"(?:^|,)gpu(?::[^:,(]+)?:(\d+)")
"""Matches the GPU counts in a node's `Gres`, such as `gpu:a100:4(S:0-1),nvme:1`."""
_SITE_DEFAULT = "DefCpuPerGPU"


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
    return dataclasses.replace(resources, cpus=cpus)  # type: ignore[type-var]  # a pydantic dataclass, unknown to mypy


def count_node_cores(node: Mapping[str, str], partition: Mapping[str, str]) -> int:
    """Count the cores of a node that a partition's jobs can use, excluding those reserved for the system."""
    limit = partition.get("MaxCPUsPerNode", "")
    cores = int(node.get("CPUEfctv") or node["CPUTot"])
    return min(cores, int(limit)) if limit.isdigit() else cores


def count_gpus(node: Mapping[str, str]) -> int:
    """Count the GPUs of a node, given its fields from `scontrol show node`."""
    return sum(map(int, _GPU_GRES_PATTERN.findall(node.get("Gres", ""))))
