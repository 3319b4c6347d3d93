"""Find the nodes, defaults and limits that a SLURM site applies to a job.

`sbatch --test-only` accepts a job that exceeds a limit of its partition, QOS or association, unless the site has set
`EnforcePartLimits` or `DenyOnLimit`. Such a job would pend forever, so these limits are read here.
"""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.slurm import scheduler

Fields = Mapping[str, str]
"""One record of scontrol or sacctmgr."""

_GPU_GRES_PATTERN = re.compile(r"(?:^|,)gpu(?::[^:,(]+)?:(\d+)")
"""Matches the GPU counts in a node's `Gres`, such as `gpu:a100:4(S:0-1),nvme:1`."""
_MIB_PER_UNIT = {"K": 2**-10, "M": 1, "G": 2**10, "T": 2**20, "P": 2**30}
_DEFAULT_QOS = "normal"


@dataclass(frozen=True)
class Site:
    """A cluster as one job sees it. Everything is queried on first use, and is empty if SLURM does not respond.

    Attributes:
        environ: The environment of sbatch.
        cluster: The SLURM cluster; None means this machine's.
    """

    resources: LaunchConfig
    environ: Mapping[str, str]
    cluster: str | None

    @cached_property
    def config(self) -> Fields:
        return scheduler.query_config(self.cluster)

    @cached_property
    def partitions(self) -> Sequence[Fields]:
        """The partitions in which the job may run."""
        names = self.environ.get("SBATCH_PARTITION", self.resources.partition)
        return scheduler.query_partitions(names, self.cluster)

    @cached_property
    def nodes(self) -> list[tuple[Fields, Fields]]:
        """Each node of those partitions, with its partition."""
        nodes: list[tuple[Fields, Fields]] = []
        for partition in self.partitions:
            nodes += [(node, partition) for node in scheduler.query_nodes(partition.get("Nodes", ""), self.cluster)]
        return nodes

    @property
    def gpu_nodes(self) -> list[tuple[Fields, Fields]]:
        """The entries of `nodes` that have enough GPUs for the job."""
        required = max(1, self.resources.gpus_per_node)
        return [(node, partition) for node, partition in self.nodes if count_gpus(node) >= required]

    @property
    def tracks_memory(self) -> bool:
        """True if memory is a consumable resource, so that a request reserves it."""
        return any("MEMORY" in record.get("SelectTypeParameters", "") for record in (*self.partitions, self.config))

    @cached_property
    def ignores_partition_time(self) -> bool:
        """True if the job's QOS may exceed the partition's time limit."""
        qos = self.environ.get("SBATCH_QOS", self.resources.qos)
        return qos is not None and scheduler.qos_overrides_time_limit(qos)

    def allocates_whole_nodes(self, partition: Fields) -> bool:
        """Check whether a partition gives every job all cores and GPUs of its nodes."""
        # SLURM 26.05 has replaced OverSubscribe=EXCLUSIVE. With Exclusive=USER, one user's jobs still share a node.
        is_exclusive = partition.get("OverSubscribe") == "EXCLUSIVE" or partition.get("Exclusive") in ("NODE", "TOPO")
        return is_exclusive or self.config.get("SelectType") == "select/linear"

    def find_job_default(self, name: str) -> int | None:
        """Return an entry of the partitions' or else the cluster's `JobDefaults`, such as `DefMemPerGPU`."""
        for record in (*self.partitions, self.config):
            if match := re.search(rf"\b{name}=(\d+)", record.get("JobDefaults", "")):
                return int(match[1])
        return None

    def find_max_memory(self, partition: Fields, num_cpus: int) -> float:
        """Return the MiB per node that `MaxMemPerNode` or `MaxMemPerCPU` allows a job with `num_cpus` per node."""
        for record in (partition, self.config):
            for key, factor in (("MaxMemPerNode", 1), ("MaxMemPerCPU", num_cpus)):
                value = record.get(key, "")
                if value.isdigit() and int(value) > 0:
                    return int(value) * factor
        return math.inf

    def find_max_wall_seconds(self, partition: Fields) -> float:
        """Return the `MaxWall` of the job's QOS or association in a partition."""
        for record in self._list_limit_records(partition):
            if record["MaxWall"]:
                return scheduler.parse_time_limit(record["MaxWall"])
        return math.inf

    def find_tres_limit(self, partition: Fields, limit: str, resource: str) -> float:
        """Return a QOS or association limit on a trackable resource (TRES), such as `MaxTRES` on `mem` in MiB."""
        for record in self._list_limit_records(partition):
            if match := re.search(rf"(?:^|,){resource}=([\d.]+[KMGTP]?)(?:,|$)", record.get(limit, "")):
                return parse_memory(match[1])
        return math.inf

    def _list_limit_records(self, partition: Fields) -> list[Fields]:
        """List the job's QOS and association in order of precedence. The first that defines a limit determines it."""
        association = self._find_association(partition)
        allowed_qos = association.get("QOS", "").split(",")
        default_qos = association.get("DefaultQOS") or (allowed_qos[0] if len(allowed_qos) == 1 else "")
        job_qos_name = self.environ.get("SBATCH_QOS", self.resources.qos) or default_qos or _DEFAULT_QOS
        job_qos = self._qos_by_name.get(job_qos_name.lower(), {})
        partition_qos = self._qos_by_name.get(partition.get("QoS", "").lower(), {})
        records = [partition_qos, job_qos, association]
        if "OverPartQOS" in job_qos.get("Flags", ""):
            records = [job_qos, partition_qos, association]
        return [record for record in records if record]

    def _find_association(self, partition: Fields) -> Fields:
        by_partition = {association["Partition"]: association for association in self._associations}
        return by_partition.get(partition.get("PartitionName", "")) or by_partition.get("", {})

    @property
    def _enforces_limits(self) -> bool:
        return "limits" in self.config.get("AccountingStorageEnforce", "")

    @cached_property
    def _qos_by_name(self) -> Mapping[str, Fields]:
        return {qos["Name"]: qos for qos in scheduler.query_qos()} if self._enforces_limits else {}

    @cached_property
    def _associations(self) -> Sequence[Fields]:
        if not self._enforces_limits:
            return []
        account = self.environ.get("SBATCH_ACCOUNT", self.resources.account)
        return scheduler.query_associations(self.config.get("ClusterName", ""), account)


def parse_memory(text: str) -> float:
    """Convert a size such as `16G` to MiB, which is also the unit of a plain number."""
    return float(text.rstrip("KMGTP")) * _MIB_PER_UNIT.get(text[-1], 1)


def count_node_memory(node: Fields) -> int:
    """Count the MiB of a node that jobs can use."""
    return int(node.get("RealMemory", 0)) - int(node.get("MemSpecLimit", 0))


def count_node_cores(node: Fields, partition: Fields) -> int:
    """Count the cores of a node that a partition's jobs can use, excluding those reserved for the system."""
    limit = partition.get("MaxCPUsPerNode", "")
    cores = int(node.get("CPUEfctv") or node["CPUTot"])
    return min(cores, int(limit)) if limit.isdigit() else cores


def count_gpus(node: Fields) -> int:
    """Count the GPUs of a node, given its fields from `scontrol show node`."""
    return sum(map(int, _GPU_GRES_PATTERN.findall(node.get("Gres", ""))))
