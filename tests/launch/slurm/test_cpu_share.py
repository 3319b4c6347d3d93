"""A job that asks for GPUs alone gets the same share of a node's cores."""

from __future__ import annotations

from pathlib import Path

import pytest

from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.slurm.cpu_share import with_share_of_cores
from llama_c4.launch.slurm.limits import refusals
from tests.launch.slurm.fake_slurm import FakeSlurm
from tests.launch.slurm.test_fake_slurm import fake
from tests.launch.stages import stage_of

__all__ = ["fake"]  # a fixture
# The fake answers every question to scontrol with all of this.
SITE = """\
PartitionName=gpu Default=YES Nodes=n[1-4] MaxCPUsPerNode={most} JobDefaults={rule}
PartitionName=other Default=NO Nodes=m1 MaxCPUsPerNode=UNLIMITED JobDefaults=DefCpuPerGPU=3
NodeName=n1 CPUTot=64 ThreadsPerCore=1 Gres=gpu:a100:4(S:0-1),nvme:9 OS=Linux 6.1 #1 SMP
NodeName=n2 CPUEfctv=62 CPUTot=64 ThreadsPerCore=2 Gres=gpu:a100:2(S:0,1),gpu:h100:2
NodeName=n3 CPUTot=2 ThreadsPerCore=1 Gres=gpu:1
NodeName=n4 CPUTot=256 ThreadsPerCore=1 Gres=(null)
"""


@pytest.mark.parametrize(
    ("resources", "environ", "cpus"),
    [
        ({"gpus": 1}, {}, 2),
        ({"gpus": 2}, {}, 28),
        ({"gres": "nvme:1,gpu:a100:2"}, {}, 28),
        ({"gpus": 2, "cpus_per_gpu": 3}, {}, None),
        ({"gpus": 8}, {}, None),
        ({"gpus": 2, "cpus": 5}, {}, 5),
        ({"gpus": 0}, {}, None),
        ({}, {}, None),
        ({"gpus": 2, "partition": "other"}, {}, None),
        ({"gpus": 2}, {"SBATCH_PARTITION": "other"}, None),
        ({"gpus": 2}, {"SBATCH_CPUS_PER_GPU": "9"}, None),
    ],
)
def test_cores_follow_from_gpus_unless_somebody_says_otherwise(
    resources: dict[str, object], environ: dict[str, str], cpus: int | None, fake: FakeSlurm
) -> None:
    fake.says("scontrol", SITE.format(most="UNLIMITED", rule="(null)"))
    assert with_share_of_cores(stage_of("a", 1, "note", **resources).resources, environ, None).cpus == cpus


def test_a_partitions_cap_and_the_clusters_rule_count(fake: FakeSlurm) -> None:
    asked = stage_of("a", 1, "note", gpus=2).resources
    site = SITE.format(most="48", rule="(null)")
    fake.says("scontrol", site)
    assert with_share_of_cores(asked, {}, None).cpus == 24
    fake.says("scontrol", f"{site}JobDefaults             = DefCpuPerGPU=8\n")
    assert with_share_of_cores(asked, {}, None) == asked
    fake.fails("scontrol", "no answer")
    assert with_share_of_cores(asked, {}, None) == asked


def test_the_job_is_checked_and_submitted_with_them(fake: FakeSlurm, tmp_path: Path) -> None:
    fake.says("scontrol", SITE.format(most="UNLIMITED", rule="(null)"))
    stage = stage_of("a", 1, "note", gpus=2)
    fake.fails("test-only", "sbatch: error: QOSMaxCpuPerJobLimit")
    told = "QOSMaxCpuPerJobLimit (with cpus=28, its share of a node; set cpus_per_task)"
    assert refusals([stage]) == [f"a: sbatch would refuse such a job: {told}"]
    SlurmCluster().submit(tmp_path, [stage])
    assert "--cpus-per-task=28" in fake.calls("test-only")[0] and fake.scripts()[0]["cpus-per-task"] == "28"
