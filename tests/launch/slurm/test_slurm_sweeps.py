"""Whole sweeps on a real SLURM, most of whose jobs are interrupted."""

import re
from collections.abc import Iterable
from pathlib import Path

import pytest

from llama_c4.launch.job_arrays import TERMINAL_STATES
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.slurm.cluster import SlurmCluster
from tests.launch.job_arrays import make_array, run, wait_until
from tests.launch.slots import FAILS, HALF, LATE, STEPS, rows
from tests.launch.slurm.cluster import TestCluster
from tests.launch.slurm.configuration import CPUS

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900)]


def tasks(slurm: TestCluster, array: str) -> dict[int, tuple[str, int]]:
    """Return array task → its job id and its number of restarts."""
    listing = slurm.run("scontrol", "--oneliner", "show", "job", array).stdout
    matches = re.findall(r"^JobId=(\d+) .* ArrayTaskId=(\d+) .* Restarts=(\d+) ", listing, re.MULTILINE)
    return {int(task): (number, int(restarts)) for number, task, restarts in matches}


@pytest.mark.release
def test_24_jobs_interrupted_twice_end_independently(slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path) -> None:
    """All jobs are interrupted twice by a signal, except two whose first interruption is the time limit.

    Then one job fails, one is cancelled, and one is interrupted after all others have ended.
    """
    array, all_indices = make_array("a", 24, "thirds", cpus=1, time="60", signal_seconds=600), range(24)
    cluster.submit(tmp_path, [array])
    job = read_manifest(tmp_path)[0].job or ""

    def wait_for_rows(count: int) -> None:
        wait_until(lambda: all(len(rows(tmp_path, "a", index)) == count for index in all_indices))

    def interrupt(indices: Iterable[int]) -> None:
        for index in indices:
            slurm.run("scancel", "--signal=USR2", f"{job}_{index}")

    wait_for_rows(10)
    # scontrol interprets this task's job id as the whole array.
    (last,) = (task for task, (number, _) in tasks(slurm, job).items() if number == job)
    with slurm.drained():  # no job restarts before its time limit is restored
        slurm.change("update", f"JobId={job}_3", "TimeLimit=5")  # its last ten minutes have begun
        slurm.change("update", f"JobId={job}_4", "EndTime=now+2seconds")  # SLURM rejects a time that has just passed
        interrupt(index for index in all_indices if index not in (3, 4))
        wait_until(lambda: {restarts for _, restarts in tasks(slurm, job).values()} == {1})
        for index in (3, 4):
            slurm.change("update", f"JobId={job}_{index}", "TimeLimit=60")
    wait_for_rows(20)
    interrupt(index for index in all_indices if index != last)
    wait_until(lambda: len(rows(tmp_path, "a", LATE)) == 25)
    slurm.run("scancel", f"{job}_{LATE}")
    wait_until(
        lambda: [s.index for s in cluster.read_statuses(tmp_path, [array]) if s.state not in TERMINAL_STATES] == [last]
    )
    interrupt([last])
    cluster.wait(tmp_path, [array])

    expected = dict.fromkeys(all_indices, ("succeeded", 30)) | {FAILS: ("failed", 20), LATE: ("cancelled", 25)}
    statuses = cluster.read_statuses(tmp_path, [array])
    assert [(s.state, s.attempts) for s in statuses] == [(expected[index][0], 3) for index in all_indices]
    assert [rows(tmp_path, "a", index) for index in all_indices] == [
        list(map(str, range(expected[index][1]))) for index in all_indices
    ]
    assert {restarts for _, restarts in tasks(slurm, job).values()} == {2} and len(read_manifest(tmp_path)) == 1


@pytest.mark.parametrize("site", ["slurm", pytest.param("slurm_without_accounts", marks=pytest.mark.release)])
def test_preempted_sweeps_resume_in_every_preemption_mode(
    site: str,
    cluster: SlurmCluster,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Running the same command again submits nothing, even with an squeue filter set."""
    slurm: TestCluster = request.getfixturevalue(site)
    monkeypatch.setenv("SQUEUE_PARTITION", "main")
    partitions = ("low", "lowhard", "cancel", "cancelhard")
    arrays = [make_array(name, 3, "steps", partition=name, cpus=CPUS // 6) for name in partitions]
    indices = [(name, index) for name in partitions for index in range(3)]
    cluster.submit(tmp_path, arrays)
    wait_until(lambda: all(len(rows(tmp_path, *key)) == HALF for key in indices))
    slurm.preempt()
    assert run(cluster, tmp_path, arrays) == {name: ["succeeded"] * 3 for name in partitions}
    assert [s.attempts for s in cluster.read_statuses(tmp_path, arrays)] == [2] * 12
    assert [rows(tmp_path, *key) for key in indices] == [list(map(str, range(STEPS)))] * 12
    assert len(read_manifest(tmp_path)) == 4
