"""A grid over several choices with their own keys, as one array on a real SLURM."""

from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.runtime.atomic_io import read_json
from tests.launch.slurm.cluster import TestCluster
from tests.micro_run import micro_overrides

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(600), pytest.mark.usefixtures("warm_jobs")]


def read_losses(folder: Path) -> dict[str, float]:
    return {path.parent.name: read_json(path)["loss"] for path in folder.glob("*/result.json")}


@pytest.mark.release
def test_a_cancelled_array_resumes_to_the_runs_of_the_separate_sweeps(
    slurm: TestCluster, cluster: SlurmCluster, micro_cache: Path, tmp_path: Path
) -> None:
    def sweep(folder: Path, *overrides: str) -> int:
        return main(["train", "-m", *micro_overrides(micro_cache, folder), "run.name=null", *overrides])

    mixed = tmp_path / "mixed"
    momentum = "optim.momentum=0.8,0.9"
    launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.partition=main", "hydra.launcher.cpus_per_task=1"]
    with slurm.drained():
        assert sweep(mixed, *launcher, "hydra.launcher.detach=true", "optim=adamw,muon", momentum) == 0
        assert len(slurm.run("squeue", "--noheader", "--array").stdout.splitlines()) == 3
        assert main(["cancel", str(mixed)]) == 0
    assert not read_losses(mixed)
    assert main(["resume", str(mixed)]) == 0
    (job_folder,) = [path for path in (mixed / "sweeps").iterdir() if path.is_dir()]
    cluster.wait(job_folder, [read_manifest(job_folder)[-1].array])

    separate = tmp_path / "separate"
    assert sweep(separate, "optim=adamw") == sweep(separate, "optim=muon", momentum) == 0
    assert len(read_losses(mixed)) == 3
    assert read_losses(mixed) == read_losses(separate)
