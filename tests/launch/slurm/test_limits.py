"""What a SLURM would refuse or never start is told before anything is submitted."""

from __future__ import annotations

import math
from typing import Any

import pytest

from llama_c4.launch.local import LocalCluster
from llama_c4.launch.slurm.limits import refusals, seconds_of, too_short
from tests.launch.slurm.fake_slurm import FakeSlurm
from tests.launch.slurm.test_fake_slurm import fake
from tests.launch.stages import stage_of

__all__ = ["fake"]  # a fixture
# The fake answers every question to scontrol with all of this.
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
def test_times_are_read_as_slurm_reads_them(text: str, seconds: float) -> None:
    assert seconds_of(text) == seconds


@pytest.mark.parametrize(
    ("resources", "told"),
    [
        ({"time": "60"}, None),
        ({"time": "61"}, "time=61 is more than its partition has (short allows 01:00:00)"),
        ({"time": "1-12", "partition": "short,long"}, None),
        ({"time": "3-0", "partition": "short,long"}, "(short allows 01:00:00, long allows 2-00:00:00)"),
        ({"time": "0"}, "time=0 is more than its partition has (short allows 01:00:00)"),
        ({"time": "0", "partition": "free"}, None),
        ({"time": "30-0", "partition": "free"}, None),
        ({"time": "2"}, "time=2 is not longer than signal_seconds=120"),
    ],
)
def test_a_time_that_no_partition_gives_or_that_leaves_none_to_train_is_refused(
    resources: dict[str, str], told: str | None, fake: FakeSlurm
) -> None:
    fake.says("scontrol", PARTITIONS)
    found = refusals([stage_of("a", 2, "note", **resources), stage_of("b", 1, "note", **resources)])
    assert found == [] if told is None else len(found) == 1 and found[0].startswith("a, b: ") and told in found[0]
    assert fake.scripts() == []


def test_partition_and_time_of_the_users_defaults_count_where_none_are_typed(
    fake: FakeSlurm, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.says("scontrol", PARTITIONS)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.setenv("SBATCH_PARTITION", "long")
    assert refusals([stage_of("a", 1, "note", time="1-12")]) == []
    monkeypatch.setenv("SBATCH_TIMELIMIT", "3-0")
    assert "SBATCH_TIMELIMIT=3-0 is more" in refusals([stage_of("a", 1, "note")])[0]


def test_sbatch_is_asked_and_its_words_are_told(fake: FakeSlurm) -> None:
    fake.fails("test-only", "sbatch: error: invalid partition specified: nope")
    found = refusals([stage_of("a", 2, "note", partition="nope", cpus=3, gpus=1, mem="4G"), stage_of("b", 1, "note")])
    told = "invalid partition specified: nope; it has partition=nope: change or leave out"
    assert found == [f"a: sbatch would refuse such a job: {told}"]
    words = "--partition=nope --gpus-per-node=1 --cpus-per-task=3 --mem=4G --nodes=1 --ntasks-per-node=1"
    assert words in fake.calls("test-only")[0] and fake.scripts() == []
    fake.fails("test-only", "sbatch: error: Unable to contact slurm controller")
    (found,) = refusals([stage_of("a", 2, "note", partition="short")])
    assert found.endswith("Unable to contact slurm controller")


@pytest.mark.parametrize(
    ("reason", "resources", "is_refused"),
    [
        (NOT_NOW, {"cpus": 64, "mem": "500G"}, False),
        (NOT_NOW, {"cpus": 65}, True),
        (NOT_NOW, {"mem": "501G"}, True),
        (NOT_NOW, {"gpus": 4, "cpus": 1, "constraint": "[a100|h100]"}, False),
        (NOT_NOW, {"gres": "gpu:a100:4"}, False),
        (NOT_NOW, {"gres": "gpu:a100:5"}, True),
        (NOT_NOW, {"mem_per_cpu": "501G"}, True),
        (NOT_NOW, {"gpus": 5}, True),
        (NOT_NOW, {"constraint": "h100"}, True),
        ("allocation failure: Job can not start due to maintenance reservation.", {}, False),
        ("allocation failure: Requested nodes are busy", {}, False),
        ("allocation failure: Invalid account or account/partition combination specified", {}, True),
        ("allocation failure: Invalid feature specification", {"constraint": "nope"}, True),
    ],
)
def test_a_job_that_no_node_can_take_now_is_told_and_one_that_no_node_can_ever_take_refused(
    reason: str, resources: dict[str, Any], is_refused: bool, fake: FakeSlurm, capsys: pytest.CaptureFixture[str]
) -> None:
    fake.says("scontrol", PARTITIONS)
    fake.fails("test-only", reason)
    found, told = refusals([stage_of("a", 1, "note", **resources)]), capsys.readouterr().out
    assert [line.startswith(f"a: sbatch would refuse such a job: {reason}") for line in found] == [True] * is_refused
    assert told.startswith("a: no node can take such a job now") != is_refused
    wishes = "".join(f"{key}={value}" for key, value in resources.items())
    assert not is_refused or reason != NOT_NOW or f"; no node has {wishes}: ask for less" in found[0]


@pytest.mark.parametrize(
    ("resources", "variable", "is_told"),
    [({}, "SBATCH_ACCOUNT", True), ({}, "SBATCH_GPUS", False), ({}, "SBATCH_GRES", False), ({"gpus": 0}, "A", False)],
)
def test_jobs_without_a_gpu_where_nodes_have_some_are_told(
    resources: dict[str, Any],
    variable: str,
    is_told: bool,
    fake: FakeSlurm,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv(variable, "1")
    fake.says("scontrol", PARTITIONS)
    assert refusals([stage_of("a", 1, "note", **resources)]) == []
    assert ("hydra.launcher.gpus_per_node=1" in capsys.readouterr().out) == is_told


def test_a_quality_of_service_may_allow_more_time_than_the_partition(
    fake: FakeSlurm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    fake.says("scontrol", PARTITIONS)
    assert len(refusals([stage_of("a", 1, "note", time="61", qos="high")])) == 1
    fake.says("sacctmgr", "DenyOnLimit,PartitionTimeLimit\n")
    assert refusals([stage_of("a", 1, "note", time="61", qos="high")]) == []
    assert len(refusals([stage_of("a", 1, "note", time="61")])) == 1
    monkeypatch.setenv("SBATCH_QOS", "long")
    assert refusals([stage_of("a", 1, "note", time="61")]) == []
    assert [call.split()[-2] for call in fake.calls("sacctmgr")] == ["high", "high", "long"]


def test_more_devices_than_this_machine_has_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    stages = [stage_of("a", 1, "note", gpus=2), stage_of("b", 1, "note", gpus=3)]
    assert LocalCluster().refusals(stages) == ["b: gpus=3, and this machine has 2; set less"]


@pytest.mark.parametrize(("hours", "fits"), [(1.9, True), (2.1, False)])
def test_a_run_that_all_its_starts_do_not_finish_is_told(hours: float, fits: bool) -> None:
    resources = stage_of("a", 1, "note", time="60", signal_seconds=60, restarts=1).resources
    told = too_short(resources, 3600 * hours)
    assert told is None if fits else told is not None and "time=60 with restarts=1 ends it before" in told
