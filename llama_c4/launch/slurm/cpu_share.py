"""The cores of a job on SLURM that asks for GPUs alone: the same share of a node."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping

from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.slurm import scheduler

_GPUS = re.compile(r"(?:^|,)gpu(?::[^:,(]+)?:(\d+)")
"""In a node's `Gres`, such as `gpu:a100:4(S:0-1),nvme:1`."""
_OWN_RULE = "DefCpuPerGPU"


def with_share_of_cores(resources: LaunchConfig, environ: Mapping[str, str], cluster: str | None) -> LaunchConfig:
    """What a job is submitted with, cores among it.

    Each GPU brings the least that it can on any node of the partition, so that one job for each GPU fits. Cores that
    are typed, or follow from SBATCH_CPUS_PER_GPU or from a rule of the cluster's own, stay.

    Args:
        environ: Of sbatch.
        cluster: As `cluster_of` tells it.
    """
    wanted = resources.num_gpus
    if resources.cpus or resources.cpus_per_gpu or not wanted or "SBATCH_CPUS_PER_GPU" in environ:
        return resources
    shares: list[int] = []
    for partition in scheduler.partitions_named(environ.get("SBATCH_PARTITION", resources.partition), cluster):
        if _OWN_RULE in partition.get("JobDefaults", ""):
            return resources
        for node in scheduler.nodes(partition.get("Nodes", ""), cluster):
            gpus = gpus_of(node)
            if gpus >= wanted:
                threads = int(node.get("ThreadsPerCore", 1))  # a core goes to one job whole
                shares.append(max(1, cores_of(node, partition) // gpus // threads * threads))
    if not shares or _OWN_RULE in scheduler.job_defaults(cluster):
        return resources
    cpus = wanted * min(shares)
    return dataclasses.replace(resources, cpus=cpus)  # type: ignore[type-var]  # mypy knows no pydantic dataclass


def cores_of(node: Mapping[str, str], partition: Mapping[str, str]) -> int:
    """How many cores of a node the jobs of a partition can have: not those that the system keeps."""
    most = partition.get("MaxCPUsPerNode", "")
    cores = int(node.get("CPUEfctv") or node["CPUTot"])
    return min(cores, int(most)) if most.isdigit() else cores


def gpus_of(node: Mapping[str, str]) -> int:
    """How many GPUs a node has, by `scontrol show node`."""
    return sum(map(int, _GPUS.findall(node.get("Gres", ""))))
