"""A job that requests only GPUs gets a proportional share of a node's physical cores."""

from pathlib import Path

import pytest

from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.slurm.limits import check_arrays
from llama_c4.launch.slurm.request import choose_cpus
from llama_c4.launch.slurm.site import Site
from tests.launch.job_arrays import make_array
from tests.launch.slurm.fake_slurm import FakeSlurm

# The mock returns all of this for every scontrol call.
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
        ({"gpus": 2}, {}, 14),
        ({"gres": "nvme:1,gpu:a100:2"}, {}, 14),
        ({"gpus": 2, "cpus_per_gpu": 3}, {}, None),
        ({"gpus": 8}, {}, None),
        ({"gpus": 4, "tasks_per_node": 4, "nodes": 2}, {}, 7),
        ({"gpus": 2, "cpus": 5}, {}, 5),
        ({"gpus": 0}, {}, None),
        ({}, {}, None),
        ({"gpus": 2, "partition": "other"}, {}, None),
        ({"gpus": 2}, {"SBATCH_PARTITION": "other"}, None),
        ({"gpus": 2}, {"SBATCH_CPUS_PER_GPU": "9"}, None),
    ],
)
def test_cores_are_proportional_to_gpus_unless_set_elsewhere(
    resources: dict[str, object], environ: dict[str, str], cpus: int | None, fake: FakeSlurm
) -> None:
    fake.set_output("scontrol", SITE.format(most="UNLIMITED", rule="(null)"))
    assert choose_cpus(Site(make_array("a", 1, "note", **resources).resources, environ, None)) == cpus


@pytest.mark.slow
def test_the_partition_limit_and_the_site_default_apply(fake: FakeSlurm) -> None:
    requested = make_array("a", 1, "note", gpus=2).resources
    site = SITE.format(most="48", rule="(null)")
    fake.set_output("scontrol", site)
    assert choose_cpus(Site(requested, {}, None)) == 12
    fake.set_output("scontrol", f"{site}JobDefaults             = DefCpuPerGPU=8\n")
    assert choose_cpus(Site(requested, {}, None)) is None
    fake.fails("scontrol", "no answer")
    assert choose_cpus(Site(requested, {}, None)) is None


@pytest.mark.parametrize(
    ("per_user", "per_job", "resources", "cpus"),
    [
        ("cpu=4", "", {"gpus": 1}, 2),
        ("cpu=32,gres/gpu=4", "", {"gpus": 1}, 4),
        ("", "cpu=24", {"gpus": 2, "tasks_per_node": 2, "nodes": 2}, 3),
        ("cpu=1", "", {"gpus": 1}, 1),
        ("cpu=999", "", {"gpus": 1}, 10),
    ],
)
def test_the_threads_of_the_requested_cores_stay_within_the_qos(per_user, per_job, resources, cpus, fake):
    node = "NodeName=n1 CPUTot=80 ThreadsPerCore=2 Gres=gpu:4"
    fake.set_output("scontrol", f"PartitionName=gpu Default=YES Nodes=n1\n{node}\nAccountingStorageEnforce = limits\n")
    fake.set_output("sacctmgr", f"normal||{per_user}|||{per_job}|||\n")
    assert choose_cpus(Site(make_array("a", 1, "note", **resources).resources, {}, None)) == cpus


@pytest.mark.slow
def test_the_cpu_share_is_used_for_the_check_and_the_submission(fake: FakeSlurm, tmp_path: Path) -> None:
    fake.set_output("scontrol", SITE.format(most="UNLIMITED", rule="(null)"))
    array = make_array("a", 1, "note", gpus=2)
    fake.fails("test-only", "sbatch: error: QOSMaxCpuPerJobLimit")
    (error,) = check_arrays([array])
    assert error.startswith("a: ") and all(
        part in error for part in ("QOSMaxCpuPerJobLimit", "cpus=14", "cpus_per_task")
    )
    SlurmCluster().submit(tmp_path, [array])
    assert "--cpus-per-task=14" in fake.calls("test-only")[0] and fake.scripts()[0]["cpus-per-task"] == "14"
