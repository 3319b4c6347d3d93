"""WSD sweeps on a real SLURM: longer runs wait in the queue for the shorter runs whose trunks they start from."""

from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.slurm.cluster import SlurmCluster
from tests.end_to_end.sweeps.trunks import ANY_SOURCE, LONG, MIDDLE, SHORT, overrides, read_start
from tests.launch.slurm.cluster import TestCluster

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900), pytest.mark.usefixtures("warm_jobs")]


@pytest.mark.release
def test_longer_runs_wait_without_an_allocation_and_outlive_a_cancelled_shorter_run(
    slurm: TestCluster, cluster: SlurmCluster, micro_cache: Path, tmp_path: Path
) -> None:
    def run_sweep(budgets: object, *extra: str) -> int:
        launcher = ["hydra/launcher=slurm", "hydra.launcher.partition=main", "hydra.launcher.cpus=1", ANY_SOURCE]
        return main(["train", "-m", *launcher, *overrides(micro_cache, tmp_path, budgets), *extra])

    with slurm.drained():
        assert (
            run_sweep(SHORT, "hydra.launcher.detach=true")
            == run_sweep(f"{LONG},{MIDDLE}", "hydra.launcher.detach=true")
            == 0
        )
        submissions = [submission for folder in tmp_path.glob("sweeps/*") for submission in read_manifest(folder)]
        short, middle, long = sorted((submission.job or "" for submission in submissions), key=int)
        queue = slurm.run("squeue", "--noheader", "--format=%i %E", f"--jobs={middle},{long}").stdout
        assert sorted(queue.replace("(unfulfilled)", "").splitlines()) == sorted(
            [f"{middle} afterany:{short}", f"{long} afterany:{middle}"]
        )
        slurm.run("scancel", short)
    assert run_sweep(f"{LONG},{MIDDLE}") == 0
    assert [read_start(tmp_path / f"h{budget}") for budget in (MIDDLE, LONG)] == [(None, 0), (f"h{MIDDLE}", 8)]
