"""Jobs that SLURM would reject or never start are reported before anything is submitted."""

import math
from typing import Any

import pytest

from llama_c4.launch.local import LocalCluster
from llama_c4.launch.slurm.limits import check_arrays, check_time_budget
from llama_c4.launch.slurm.scheduler import parse_time_limit
from tests.launch.job_arrays import make_array
from tests.launch.slurm.fake_slurm import FakeSlurm

# The mock returns all of this for every scontrol call.
PARTITIONS = """\
PartitionName=short Default=YES MaxTime=01:00:00 Nodes=n1 State=UP
PartitionName=long Default=NO MaxTime=2-00:00:00 Nodes=n1 State=UP
PartitionName=free Default=NO MaxTime=UNLIMITED Nodes=n1 State=UP
NodeName=n1 CPUTot=8 RealMemory=16000 Gres=(null) AvailableFeatures=(null) State=IDLE
NodeName=n2 CPUTot=64 RealMemory=512000 Gres=gpu:a100:4(S:0-1) AvailableFeatures=a100,nvlink State=DOWN
"""
NOT_NOW = "allocation failure: Requested node configuration is not available"


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 5400),
        ("2:30", 150),
        ("12:00:00", 43_200),
        ("1-12", 129_600),
        ("1-0:30", 88_200),
        ("2-00:00:01", 172_801),
        ("UNLIMITED", math.inf),
        ("0", math.inf),
    ],
)
def test_times_are_parsed_as_slurm_does(text: str, seconds: float) -> None:
    assert parse_time_limit(text) == seconds


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ({"time": "60"}, None),
        ({"time": "61"}, "short allows 01:00:00"),
        ({"time": "1-12", "partition": "short,long"}, None),
        ({"time": "3-0", "partition": "short,long"}, "short allows 01:00:00, long allows 2-00:00:00"),
        ({"time": "0"}, "short allows 01:00:00"),
        ({"time": "0", "partition": "free"}, None),
        ({"time": "30-0", "partition": "free"}, None),
        ({"time": "2"}, "signal_seconds=120"),
    ],
)
def test_a_time_above_the_partition_limit_or_below_the_signal_delay_is_rejected(
    resources: dict[str, str], expected: str | None, fake: FakeSlurm
) -> None:
    fake.set_output("scontrol", PARTITIONS)
    errors = check_arrays([make_array("a", 2, "note", **resources), make_array("b", 1, "note", **resources)])
    assert len(errors) == (expected is not None)
    assert expected is None or (errors[0].startswith(f"a, b: time={resources['time']}:") and expected in errors[0])
    assert fake.scripts() == []


@pytest.mark.slow
def test_sbatch_defaults_for_partition_and_time_are_checked(fake: FakeSlurm, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.set_output("scontrol", PARTITIONS)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.setenv("SBATCH_PARTITION", "long")
    monkeypatch.setenv("time", "9-0")  # not a variable of sbatch
    assert check_arrays([make_array("a", 1, "note", time="1-12")]) == []
    monkeypatch.setenv("SBATCH_TIMELIMIT", "3-0")
    assert "SBATCH_TIMELIMIT=3-0:" in check_arrays([make_array("a", 1, "note")])[0]


@pytest.mark.slow
def test_the_error_of_sbatch_test_only_is_reported(fake: FakeSlurm) -> None:
    fake.fails("test-only", "sbatch: error: invalid partition specified: nope")
    arrays = [make_array("a", 2, "note", partition="nope", cpus=3, gpus=1, mem="4G"), make_array("b", 1, "note")]
    (error,) = check_arrays(arrays)
    assert error.startswith("a: ") and "invalid partition specified: nope" in error and "partition=nope" in error
    options = "--partition=nope --gpus-per-node=1 --cpus-per-task=3 --mem=4G --nodes=1 --ntasks-per-node=1"
    assert options in fake.calls("test-only")[0] and fake.scripts() == []
    fake.fails("test-only", "sbatch: error: Unable to contact slurm controller")
    (error,) = check_arrays([make_array("a", 2, "note", partition="short")])
    assert error.endswith("Unable to contact slurm controller")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reason", "resources", "is_rejected"),
    [
        (NOT_NOW, {"cpus": 64, "mem": "500G"}, False),
        (NOT_NOW, {"cpus": 65}, True),
        (NOT_NOW, {"mem": "501G"}, True),
        (NOT_NOW, {"gpus": 4, "cpus": 1, "constraint": "[a100|h100]"}, False),
        (NOT_NOW, {"gres": "gpu:a100:4"}, False),
        (NOT_NOW, {"gres": "gpu:a100:5"}, True),
        (NOT_NOW, {"mem_per_cpu": "501G"}, True),
        (NOT_NOW, {"gpus": 5}, True),
        (NOT_NOW, {"gpus": 4, "tasks_per_node": 4, "cpus": 16}, False),
        (NOT_NOW, {"constraint": "h100"}, True),
        ("allocation failure: Job can not start due to maintenance reservation.", {}, False),
        ("allocation failure: Requested nodes are busy", {}, False),
        ("allocation failure: Invalid account or account/partition combination specified", {}, True),
        ("allocation failure: Invalid feature specification", {"constraint": "nope"}, True),
    ],
)
def test_a_job_is_rejected_only_if_no_node_can_ever_run_it(
    reason: str, resources: dict[str, Any], is_rejected: bool, fake: FakeSlurm, capsys: pytest.CaptureFixture[str]
) -> None:
    fake.set_output("scontrol", PARTITIONS)
    fake.fails("test-only", *[reason] * 3)  # with and without the share of the memory
    errors = check_arrays([make_array("a", 1, "note", **resources)])
    assert [error.startswith("a: ") and reason in error for error in errors] == [True] * is_rejected
    assert ("pending" in capsys.readouterr().out) != is_rejected
    settings = "".join(f"{key}={value}" for key, value in resources.items())
    assert not is_rejected or reason != NOT_NOW or f"no node has {settings}," in errors[0]


@pytest.mark.parametrize(
    ("resources", "variable", "has_hint"),
    [({}, "SBATCH_ACCOUNT", True), ({}, "SBATCH_GPUS", False), ({}, "SBATCH_GRES", False), ({"gpus": 0}, "A", False)],
)
def test_jobs_without_a_gpu_get_a_hint_if_nodes_have_gpus(
    resources: dict[str, Any],
    variable: str,
    has_hint: bool,
    fake: FakeSlurm,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv(variable, "1")
    fake.set_output("scontrol", PARTITIONS)
    assert check_arrays([make_array("a", 1, "note", **resources)]) == []
    assert ("hydra.launcher.gpus_per_node=1" in capsys.readouterr().out) == has_hint


@pytest.mark.slow
def test_a_qos_may_exceed_the_partition_time_limit(fake: FakeSlurm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    fake.set_output("scontrol", PARTITIONS)
    assert len(check_arrays([make_array("a", 1, "note", time="61", qos="high")])) == 1
    fake.set_output("sacctmgr", "DenyOnLimit,PartitionTimeLimit\n")
    assert check_arrays([make_array("a", 1, "note", time="61", qos="high")]) == []
    assert len(check_arrays([make_array("a", 1, "note", time="61")])) == 1
    monkeypatch.setenv("SBATCH_QOS", "long")
    assert check_arrays([make_array("a", 1, "note", time="61")]) == []
    assert [call.split()[-2] for call in fake.calls("sacctmgr")] == ["high", "high", "long"]


def test_more_gpus_than_this_machine_has_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    arrays = [make_array("a", 1, "note", gpus=2), make_array("b", 1, "note", gpus=3)]
    (error,) = LocalCluster().check_arrays(arrays)
    assert error.startswith("b: gpus=3") and "2 GPUs" in error


@pytest.mark.parametrize(("hours", "fits"), [(1.9, True), (2.1, False)])
def test_a_run_longer_than_all_its_attempts_is_rejected(hours: float, fits: bool) -> None:
    resources = make_array("a", 1, "note", time="60", signal_seconds=60, restarts=1).resources
    error = check_time_budget(resources, 3600 * hours)
    assert error is None if fits else error is not None and "time=60" in error and "restarts=1" in error


@pytest.mark.slow
@pytest.mark.parametrize(
    ("resources", "message"),
    [
        ({"tasks_per_node": 4, "cpus": 17}, "cpus_per_task counts for each of a node's 4 tasks"),
        ({"nodes": 2}, "nodes=2, but the job fits on only 1 node"),
    ],
)
def test_all_tasks_and_nodes_of_a_job_must_fit(resources: dict[str, object], message: str, fake: FakeSlurm) -> None:
    fake.set_output("scontrol", PARTITIONS)
    fake.fails("test-only", *[NOT_NOW] * 3)
    (error,) = check_arrays([make_array("a", 1, "note", gpus=4, **resources)])
    assert message in error
