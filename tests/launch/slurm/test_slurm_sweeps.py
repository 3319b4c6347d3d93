"""Whole sweeps on a real SLURM, most of whose jobs are interrupted."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

import pytest

from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.stages import ENDED
from tests.launch.slots import FAILS, HALF, LATE, STEPS, rows
from tests.launch.slurm.cluster import TestCluster
from tests.launch.slurm.configuration import CPUS
from tests.launch.stages import run, stage_of, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900)]


def tasks(slurm: TestCluster, array: str) -> dict[int, tuple[str, int]]:
    """Task → its own number as a job, and how often SLURM has started it again."""
    listed = slurm.run("scontrol", "--oneliner", "show", "job", array).stdout
    found = re.findall(r"^JobId=(\d+) .* ArrayTaskId=(\d+) .* Restarts=(\d+) ", listed, re.MULTILINE)
    return {int(task): (number, int(restarts)) for number, task, restarts in found}


def test_of_24_jobs_that_are_all_interrupted_twice_each_runs_to_its_own_end_and_touches_no_other(
    slurm: TestCluster, cluster: SlurmCluster, tmp_path: Path
) -> None:
    """Twice by a signal, but for two that meet their time limit. Then one fails, one is cancelled, and one is
    interrupted when all others have ended."""
    stage, everyone = stage_of("a", 24, "thirds", cpus=1, time="60", signal_seconds=600), range(24)
    cluster.submit(tmp_path, [stage])
    array = read_manifest(tmp_path)[0].job or ""

    def wait_for_rows(count: int) -> None:
        wait_until(lambda: all(len(rows(tmp_path, "a", slot)) == count for slot in everyone))

    def interrupt(slots: Iterable[int]) -> None:
        for slot in slots:
            slurm.run("scancel", "--signal=USR2", f"{array}_{slot}")

    wait_for_rows(10)
    # To scontrol, the number of this task means all of them.
    (last,) = (task for task, (number, _) in tasks(slurm, array).items() if number == array)
    with slurm.drained():  # none starts again before it has its old time limit back
        slurm.change("update", f"JobId={array}_3", "TimeLimit=5")  # its last ten minutes have begun
        slurm.change("update", f"JobId={array}_4", "EndTime=now")
        interrupt(slot for slot in everyone if slot not in (3, 4))
        wait_until(lambda: {restarts for _, restarts in tasks(slurm, array).values()} == {1})
        for slot in (3, 4):
            slurm.change("update", f"JobId={array}_{slot}", "TimeLimit=60")
    wait_for_rows(20)
    interrupt(slot for slot in everyone if slot != last)
    wait_until(lambda: len(rows(tmp_path, "a", LATE)) == 25)
    slurm.run("scancel", f"{array}_{LATE}")
    wait_until(lambda: [s.slot for s in cluster.statuses(tmp_path, [stage]) if s.state not in ENDED] == [last])
    interrupt([last])
    cluster.wait(tmp_path, [stage])

    ends = dict.fromkeys(everyone, ("succeeded", 30)) | {FAILS: ("failed", 20), LATE: ("cancelled", 25)}
    found = cluster.statuses(tmp_path, [stage])
    assert [(s.state, s.starts) for s in found] == [(ends[slot][0], 3) for slot in everyone]
    assert [rows(tmp_path, "a", slot) for slot in everyone] == [
        list(map(str, range(ends[slot][1]))) for slot in everyone
    ]
    assert {restarts for _, restarts in tasks(slurm, array).values()} == {2} and len(read_manifest(tmp_path)) == 1


@pytest.mark.parametrize("site", ["slurm", "slurm_without_accounts"])
def test_sweeps_that_lose_all_nodes_to_an_urgent_job_go_on_whatever_their_partition_does(
    site: str,
    cluster: SlurmCluster,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The same command again changes nothing, with filters for squeue, too."""
    slurm: TestCluster = request.getfixturevalue(site)
    monkeypatch.setenv("SQUEUE_PARTITION", "main")
    partitions = ("low", "lowhard", "cancel", "cancelhard")
    stages = [stage_of(name, 3, "steps", partition=name, cpus=CPUS // 6) for name in partitions]
    slots = [(name, slot) for name in partitions for slot in range(3)]
    cluster.submit(tmp_path, stages)
    wait_until(lambda: all(len(rows(tmp_path, *key)) == HALF for key in slots))
    slurm.preempt()
    assert run(cluster, tmp_path, stages) == {name: ["succeeded"] * 3 for name in partitions}
    assert [s.starts for s in cluster.statuses(tmp_path, stages)] == [2] * 12
    assert [rows(tmp_path, *key) for key in slots] == [list(map(str, range(STEPS)))] * 12
    assert len(read_manifest(tmp_path)) == 4
