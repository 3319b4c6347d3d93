"""Studies finish unattended on a real SLURM."""

import json
import socket
from contextlib import contextmanager

import pytest

from llama_c4.commands.main import main
from llama_c4.config.yaml_io import read_tree
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.paths import JobPaths, JobRecord, write_record
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.tuning.rounds import read_assignments, read_queue
from llama_c4.tuning.step import advance
from llama_c4.tuning.storage import read_study
from tests.exports import list_leaks
from tests.launch.slurm.processes import poll
from tests.tuning.micro_study import read_arrays, read_losses, tune

pytestmark = [pytest.mark.slow, pytest.mark.slurm, pytest.mark.timeout(900), pytest.mark.usefixtures("warm_jobs")]

LAUNCHER = ["hydra/launcher=submitit_slurm", "hydra.launcher.cpus_per_task=1"]
SEARCH = ["--search", "optim.lr=0.02:0.08", "--no-speedup"]


@contextmanager
def hold_jobs(slurm):
    slurm.change("update", "partitionname=main", "state=down")
    try:
        yield
    finally:
        slurm.change("update", "partitionname=main", "state=up")


def list_queue(slurm):
    return sorted(slurm.run("squeue", "--noheader", "--array", "--format=%j").stdout.split())


@pytest.mark.release
def test_cancelled_study_on_slurm_resumes_and_grows_to_the_same_losses(slurm, micro_cache, tmp_path):
    folder = tmp_path / "slurm"
    with hold_jobs(slurm):
        assert tune(micro_cache, folder, "optim=adamw", *LAUNCHER, *SEARCH) == 0
        assert main(["cancel", str(folder)]) == 0
        assert main(["resume", str(folder)]) == 0
        submissions = read_manifest(folder)
        assert main(["resume", str(folder)]) == 0
        assert read_manifest(folder) == submissions
        assert tune(micro_cache, folder, "optim=adamw,muon") == 0
        assert main(["resume", str(folder)]) == 0
    assert tune(micro_cache, tmp_path / "in_process", "optim=adamw,muon", *SEARCH) == 0
    assert poll(600, lambda: not list_queue(slurm))

    losses = read_losses(folder)
    assert losses == read_losses(tmp_path / "in_process")
    assert (folder / "report.html").exists()
    statuses = SlurmCluster().read_statuses(folder, read_arrays(folder))
    assert sum(status.attempts for status in statuses) == len(losses)  # no job has started without a run

    assert main(["export", str(folder), "--to", str(tmp_path / "shared")]) == 0
    assert read_losses(tmp_path / "shared") == losses
    secrets = ["SLURM_JOB", "submitit", "cpus", f'"{socket.gethostname()}"', str(tmp_path)]
    assert list_leaks(tmp_path / "shared", *secrets) == []


@pytest.mark.release
def test_resume_replaces_a_cancelled_job_that_is_still_exiting(slurm, micro_cache, tmp_path):
    folder = tmp_path / "study"
    marker = tmp_path / "started"
    script = tmp_path / "exit_slowly.sh"
    script.write_text(f"trap 'sleep 3; exit' TERM\necho >> {marker}\nwhile true; do sleep 0.1; done\n")
    assert tune(micro_cache, folder, *LAUNCHER, f"hydra.launcher.setup=['source {script}']", *SEARCH) == 0
    assert poll(60, lambda: marker.exists() and marker.read_text() == "\n" * 3)
    first = read_manifest(folder)[0]
    for index in first.indices:
        record = JobRecord(state="running", submission=first.name, attempts=1)
        write_record(JobPaths(folder, first.array.name, index), record)
    with hold_jobs(slurm):
        assert main(["cancel", str(folder)]) == 0
        assert main(["resume", str(folder)]) == 0
        jobs = read_assignments(folder, read_queue(read_study(folder)).rounds)
        assert main(["cancel", str(folder)]) == 0
    assert len(jobs) == 3
    assert first.array.name not in {job.array_name for job in jobs}


def test_failed_jobs_with_two_ranks_can_be_skipped(slurm, micro_cache, tmp_path):
    folder = tmp_path / "study"
    with hold_jobs(slurm):
        assert tune(micro_cache, folder, *LAUNCHER, "hydra.launcher.tasks_per_node=2", *SEARCH, "--skip-failed") == 0
        assert main(["cancel", str(folder)]) == 0
    first = read_manifest(folder)[0]
    write_record(JobPaths(folder, first.array.name, 0), JobRecord(state="failed", submission=first.name, attempts=1))
    assert len(advance(read_study(folder)).next_runs) == 2


@pytest.mark.release
def test_growth_replaces_the_report_job(slurm, micro_cache, tmp_path):
    folder = tmp_path / "study"
    file = tmp_path / "study.yaml"
    with hold_jobs(slurm):
        assert tune(micro_cache, folder, *LAUNCHER, *SEARCH) == 0
        file.write_text(json.dumps(read_tree(folder / "campaign.yaml") | {"select_resources": {"cpus": 1}}))
        assert main(["campaign", str(file), "--folder", str(folder)]) == 0
        assert tune(micro_cache, folder, "runtime.seed=1,2,3") == 0
        names = list_queue(slurm)
        assert main(["cancel", str(folder)]) == 0
    assert sum("@report" in name for name in names) == 1
