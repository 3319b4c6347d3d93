"""A job gets the memory and the time limit that the user has left open, within the site's limits."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from llama_c4.launch.job_arrays import JobArray
from llama_c4.launch.manifest import JOB_MANIFEST_FILE, list_submitted_arrays, read_manifest
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.slurm.limits import check_arrays
from llama_c4.launch.slurm.request import complete_request
from tests.launch.job_arrays import make_array, run
from tests.launch.slurm.cluster import TestCluster
from tests.launch.slurm.fake_slurm import FakeSlurm
from tests.launch.slurm.processes import poll

# The mock returns all of this for every scontrol call.
SITE = """\
PartitionName=gpu Default=YES Nodes=n[1-3] {partition}
PartitionName=debug Default=NO Nodes=n[1-3] MaxTime=00:30:00
NodeName=n1 CPUTot=32 RealMemory=404000 MemSpecLimit=4000 Gres=gpu:4
NodeName=n2 CPUTot=32 RealMemory=400000 Gres=gpu:2
NodeName=n3 CPUTot=32 RealMemory=8000 Gres=(null)
SelectTypeParameters = {select}
"""


def build_array(default_minutes: int = 360, **resources: Any) -> JobArray:
    return replace(make_array("a", 1, "note", **{"gpus": 1, **resources}), default_minutes=default_minutes)


def choose(array: JobArray) -> tuple[str | None, str | None]:
    request = complete_request(array, None)
    return request.mem, request.time


@pytest.mark.parametrize(
    ("partition", "resources", "expected"),
    [
        ("DefMemPerCPU=256", {}, ("100000M", "360")),
        ("", {"gpus": 4}, ("400000M", "360")),
        ("", {"gpus": 0}, (None, "360")),
        ("", {"mem_per_gpu": "1G", "time": "60"}, (None, "60")),
        ("MaxTime=04:00:00 MaxMemPerCPU=1000", {}, ("8000M", "240")),
        ("MaxMemPerNode=5000", {"partition": "gpu,debug"}, ("5000M", "360")),
        ("", {"partition": "debug"}, ("100000M", "30")),
        ("JobDefaults=DefMemPerGPU=9000", {}, (None, "360")),
    ],
)
def test_defaults_follow_the_partition_and_yield_to_settings(
    partition: str, resources: dict[str, Any], expected: tuple[str | None, str], fake: FakeSlurm
) -> None:
    fake.set_output("scontrol", SITE.format(partition=partition, select="CR_CORE_MEMORY"))
    assert choose(build_array(**resources)) == expected


def test_sbatch_variables_are_kept(fake: FakeSlurm, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.set_output("scontrol", SITE.format(partition="", select="CR_CORE_MEMORY"))
    monkeypatch.setenv("SBATCH_TIMELIMIT", "90")
    monkeypatch.setenv("SBATCH_MEM_PER_NODE", "1G")
    assert choose(build_array()) == (None, None)


@pytest.mark.slow
def test_defaults_yield_to_rules_that_only_sbatch_knows(fake: FakeSlurm) -> None:
    fake.set_output("scontrol", SITE.format(partition="", select="CR_CORE_MEMORY"))
    fake.fails("test-only", "--mem is not allowed", "at most 4 hours", "--mem is not allowed")
    assert choose(build_array()) == (None, "240")
    fake.set_output("scontrol", SITE.format(partition="", select="CR_CORE"))
    assert choose(build_array()) == (None, "360")
    fake.fails("test-only", "--mem is required")
    assert choose(build_array()) == ("100000M", "360")


@pytest.mark.slow
def test_a_site_that_rejects_requeueing_is_found_before_submitting_and_accepts_no_restarts(fake, tmp_path):
    fake.fails("test-only", "sbatch: error: --requeue is not supported")
    (error,) = check_arrays([make_array("a", 1, "note")])
    assert "--requeue" in fake.calls("test-only")[0].split()
    assert "hydra.launcher.restarts=0" in error

    SlurmCluster().submit(tmp_path, [make_array("a", 1, "note", restarts=0)])
    assert "requeue" not in fake.calls("test-only")[-1]
    assert "requeue" not in fake.scripts()[0]


@pytest.mark.slow
def test_the_manifest_keeps_the_default_and_older_manifests_have_none(fake: FakeSlurm, tmp_path: Path) -> None:
    SlurmCluster().submit(tmp_path, [build_array()])
    assert fake.scripts()[0]["time"] == "360"
    assert list_submitted_arrays(read_manifest(tmp_path))[0].default_minutes == 360
    path = tmp_path / JOB_MANIFEST_FILE
    line = json.loads(path.read_text().splitlines()[0])
    del line["default_minutes"]
    path.write_text(json.dumps(line) + "\n")
    assert list_submitted_arrays(read_manifest(tmp_path))[0].default_minutes is None


@pytest.mark.slurm
@pytest.mark.slow
def test_a_job_starts_under_limits_that_sbatch_does_not_report(slurm: TestCluster, tmp_path: Path) -> None:
    limits = ("MaxWall=3:00:00", "MaxTRESPerJob=mem=1G", "MaxTRESPerUser=cpu=4")
    assert slurm.run("sacctmgr", "-i", "modify", "qos", "normal", "set", *limits).returncode == 0
    try:
        assert poll(60, lambda: "MaxWallPJ=180" in slurm.run("scontrol", "show", "assoc_mgr", "flags=qos").stdout)
        array = build_array(partition="strict")
        assert check_arrays([array]) == []
        assert "MaxWall" in check_arrays([build_array(partition="strict", time="181")])[0]
        assert run(SlurmCluster(), tmp_path, [array]) == {"a": ["succeeded"]}
        requested = read_manifest(tmp_path)[0].resources
        assert (requested.cpus, requested.mem, requested.time) == (4, "1024M", "180")
    finally:
        no_limits = ("MaxWall=-1", "MaxTRESPerJob=mem=-1", "MaxTRESPerUser=cpu=-1")
        slurm.run("sacctmgr", "-i", "modify", "qos", "normal", "set", *no_limits)
