"""Jobs that a real SLURM rejects, keeps pending or cancels, and how they are reported."""

import os
import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from llama_c4.config.errors import TrainingError
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.slurm.cluster import SlurmCluster
from tests.launch.job_arrays import make_array, run, states, wait_until
from tests.launch.slots import HALF, STEPS, rows
from tests.launch.slurm.cluster import TestCluster
from tests.launch.slurm.configuration import CPUS
from tests.launch.slurm.submissions import partition

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900)]


@pytest.mark.release
def test_under_cancelling_preemption_a_saved_job_resumes_and_an_unsaved_job_is_resubmitted(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    node = {"partition": "cancelhard", "cpus": CPUS}
    arrays = [make_array("saves", 1, "steps", **node), make_array("deaf", 1, "dies_on_signal", **node)]
    cluster.submit(tmp_path, arrays)
    wait_until(lambda: len(rows(tmp_path, "saves", 0)) == HALF and rows(tmp_path, "deaf", 0))
    slurm.preempt()
    cluster.wait(tmp_path, arrays)
    saves, deaf = cluster.read_statuses(tmp_path, arrays)
    assert (saves.state, saves.attempts, len(rows(tmp_path, "saves", 0))) == ("succeeded", 2, STEPS)
    assert (deaf.state, deaf.attempts) == ("cancelled", 1) and deaf.reason.startswith("preempted")
    cluster.submit(tmp_path, arrays)
    assert [s.array.name for s in read_manifest(tmp_path)] == ["saves", "deaf", "deaf"]


@pytest.mark.parametrize("away", [TestCluster.drained, TestCluster.maintained])
@pytest.mark.usefixtures("warm_jobs")
def test_jobs_wait_for_unavailable_nodes_but_impossible_requests_are_rejected(
    away: Callable[[TestCluster], AbstractContextManager[None]],
    slurm: TestCluster,
    cluster: SlurmCluster,
    tmp_path: Path,
) -> None:
    arrays = [make_array("fits", 1, "note", cpus=CPUS)]
    impossible = {"cores": {"cpus": CPUS + 1}, "memory": {"mem": "9T"}, "feature": {"constraint": "nope"}}
    with away(slurm):
        errors = cluster.check_arrays(
            [*arrays, *(make_array(name, 1, "note", **request) for name, request in impossible.items())]
        )
        assert [line.partition(": ")[0] for line in errors] == list(impossible)
        cluster.submit(tmp_path, arrays)
        assert states(cluster, tmp_path, arrays) == {"fits": ["pending"]}
    cluster.wait(tmp_path, arrays)
    assert states(cluster, tmp_path, arrays) == {"fits": ["succeeded"]}


@pytest.mark.usefixtures("warm_jobs")
def test_exceeding_the_partition_time_limit_needs_a_qos(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    slurm.change("create", "partition=short", f"nodes={','.join(slurm.nodes)}", "maxtime=5")
    slurm.run("sacctmgr", "--immediate", "add", "qos", "patient", "flags=PartitionTimeLimit")
    arrays = [
        make_array("endless", 1, "note", partition="short", time="0"),
        make_array("long", 1, "note", partition="short", time="10"),
        make_array("allowed", 1, "note", partition="short", time="10", qos="patient"),
        make_array("free", 1, "note", time="0"),
    ]
    errors = cluster.check_arrays(arrays)
    assert [line.split(": ")[:2] for line in errors] == [["endless", "time=0"], ["long", "time=10"]]
    assert run(cluster, tmp_path, arrays[2:]) == {"allowed": ["succeeded"], "free": ["succeeded"]}
    wait_until(lambda: slurm.run("scontrol", "delete", "partition=short").returncode == 0)  # its last job may linger


@pytest.mark.usefixtures("warm_jobs")
def test_arrays_respect_max_array_tasks(slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path) -> None:
    conf = Path(slurm.environment["SLURM_CONF"])
    text = conf.read_text()
    conf.write_text(text.replace("SchedulerParameters=", "SchedulerParameters=max_array_tasks=3,"))
    try:
        slurm.change("reconfigure")
        arrays = [make_array("a", 4, "note")]
        assert run(cluster, tmp_path, arrays) == {"a": ["succeeded"] * 4}
        assert [s.indices for s in read_manifest(tmp_path)] == [(0, 1, 2), (3,)]
    finally:
        conf.write_text(text)
        slurm.change("reconfigure")


REFUSING = """#!/bin/bash
case " $* " in *" --test-only "*) ;; *)
    echo >> {folder}/calls
    [ $(wc -l < {folder}/calls) != 2 ] || {{ echo "Job violates accounting/QOS policy" >&2; exit 1; }} ;;
esac
exec {sbatch} "$@"
"""


@pytest.mark.usefixtures("warm_jobs")
def test_a_partial_submission_lists_the_missing_jobs_and_can_be_completed(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bin").mkdir()
    sbatch = tmp_path / "bin" / "sbatch"
    sbatch.write_text(REFUSING.format(folder=tmp_path / "bin", sbatch=shutil.which("sbatch")))
    sbatch.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    arrays = [make_array("a", 5, "note", max_array_size=2), make_array("b", 1, "note", after=("a",))]
    with pytest.raises(TrainingError, match=r"QOS policy.* a 2-4, b 0\."):
        cluster.submit(tmp_path, arrays)
    assert run(cluster, tmp_path, arrays) == {"a": ["succeeded"] * 5, "b": ["succeeded"]}
    assert [rows(tmp_path, "a", index) for index in range(5)] == [["done"]] * 5


def test_sbatch_defaults_apply_to_jobs_submitted_from_a_job(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SBATCH_PARTITION", "low")
    assert run(cluster, tmp_path, [make_array("outer", 1, "submits")]) == {"outer": ["succeeded"]}
    assert partition(slurm, tmp_path / "inner", 0) == "low"
