"""The submitit launcher's settings on a real SLURM."""

import sys

import pytest

from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.slurm.cluster import SlurmCluster
from tests.launch.job_arrays import make_array, wait_until
from tests.launch.lab_files import EXTENDS, lab, write_config
from tests.launch.settings.resources import build_array, read_lab
from tests.launch.slots import HALF, STEPS, rows

__all__ = ["lab"]
pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(600)]


@pytest.mark.parametrize("use_srun", [True, pytest.param(False, marks=pytest.mark.release)])
def test_jobs_get_the_resources_of_a_lab_file_and_only_timeouts_count(
    use_srun, slurm, cluster: SlurmCluster, lab, tmp_path
):
    write_config("hydra/launcher/ours", EXTENDS + "max_num_timeout: 0\nsignal_delay_s: 600\ncomment: two words\n")
    settings = [f"exclude={slurm.nodes[0]}", "array_parallelism=2", f"use_srun={use_srun}"]
    array = build_array(read_lab("hydra/launcher=ours", *(f"hydra.launcher.{s}" for s in settings)), 2, "steps")
    assert cluster.check_arrays([array]) == []
    cluster.submit(tmp_path, [array])
    job = read_manifest(tmp_path)[0].job
    wait_until(lambda: all(len(rows(tmp_path, "a", index)) == HALF for index in (0, 1)))
    details = slurm.run("scontrol", "show", "job", f"{job}_1").stdout
    for expected in (
        *("Partition=low", "TimeLimit=01:30:00", "gpu:a100:1", "CPUs/Task=2", "MinMemoryCPU=100M", "Nice=5"),
        *("Comment=two words", f"ExcNodeList={slurm.nodes[0]}", "ArrayTaskThrottle=2", "JobName=train-", "Requeue=1"),
        f"StdOut={tmp_path}/.submitit/",
    ):
        assert expected in details
    slurm.run("scancel", "--signal=USR2", *([] if use_srun else ["--batch"]), f"{job}_0")
    slurm.change("update", f"JobId={job}_1", "TimeLimit=5")  # within signal_delay_s of the limit
    cluster.wait(tmp_path, [array])
    interrupted, timed_out = cluster.read_statuses(tmp_path, [array])
    assert (interrupted.state, interrupted.attempts, len(rows(tmp_path, "a", 0))) == ("succeeded", 2, STEPS)
    assert (timed_out.state, timed_out.attempts) == ("failed", 1) and "max_num_timeout=0" in timed_out.reason


def test_the_batch_script_requeues_a_job_without_scontrol_unless_it_is_cancelled(
    slurm, cluster: SlurmCluster, tmp_path
):
    folder, container = tmp_path / "two words", {"python": f"env PATH=/nowhere {sys.executable}", "setup": ["set -e"]}
    arrays = [make_array("a", 2, "steps", **container), make_array("b", 1, "steps", max_num_timeout=0, **container)]
    cluster.submit(folder, arrays)
    job, single = (submission.job for submission in read_manifest(folder))
    wait_until(lambda: all(len(rows(folder, *key)) == HALF for key in (("a", 0), ("a", 1), ("b", 0))))
    slurm.run("scancel", f"{job}_0")
    slurm.run("scancel", "--signal=USR2", f"{job}_1", single)
    cluster.wait(folder, arrays)
    outcomes = [(status.state, status.attempts) for status in cluster.read_statuses(folder, arrays)]
    assert outcomes == [("cancelled", 1), ("succeeded", 2), ("failed", 1)] and len(rows(folder, "a", 1)) == STEPS
