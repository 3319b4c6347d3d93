"""What `status` and a stopped command report about a study's jobs."""

import signal
from dataclasses import replace
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.status_progress import open_enclosing_schedules
from llama_c4.launch.job import begin
from llama_c4.launch.paths import JobPaths, jobs_folder
from llama_c4.launch.slurm.job_states import TOP_UP_LOCK
from llama_c4.runtime.folder_lock import FolderLock
from llama_c4.tuning.schedule import StudyFolder
from tests.tuning.study_folder import Killed


def test_status_suggests_resume_only_for_deferred_jobs_that_no_command_will_submit(lab, monkeypatch):
    monkeypatch.setattr("llama_c4.tuning.jobs.train_slot", lambda *job: 75)  # the first job is stopped
    lab.start()
    study = StudyFolder(Path("study"))
    assert "submit limit" not in study.describe()

    study.statuses[-1] = replace(study.statuses[-1], state="deferred")
    assert "submit limit" in study.describe()
    assert "`llama-c4 resume study`" in study.describe()

    with FolderLock(jobs_folder(study.folder), TOP_UP_LOCK):
        assert "submit limit" not in study.describe()


@pytest.mark.slow
def test_resuming_one_run_finds_its_job_in_the_study(lab):
    assert lab.start() == 0
    run = next(Path("study/confirm").glob("*/*/config.yaml")).parent.resolve()
    ((_, tasks),) = open_enclosing_schedules(run)
    (job,) = [task.job for task in tasks if task.folder == run]
    assert job.record.exists()


@pytest.mark.slow
def test_status_advises_resume_until_the_final_report_is_written(lab, monkeypatch, capsys):
    def advises_resume():
        capsys.readouterr()
        assert main(["status", "study"]) == 0
        output = capsys.readouterr().out
        assert ("final report" in output) == ("`llama-c4 resume study`" in output)
        return "final report" in output

    def die(*arguments, **options):
        raise Killed

    assert lab.start() == 0
    assert not advises_resume()

    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr("llama_c4.tuning.jobs.store_results", die)
        lab.tune("runtime.seed=1,2,3")
    num_trained = len(lab.trained)
    assert Path("study/report.html").exists() and advises_resume()
    assert main(["resume", "study"]) == 0
    assert not advises_resume()

    Path("study/report.html").unlink()
    assert advises_resume()
    assert main(["resume", "study"]) == 0
    assert not advises_resume() and len(lab.trained) == num_trained


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "in_slurm_job", "jobs_continue"),
    [("local", False, True), ("local", True, False), ("debug", False, False)],
)
def test_a_stopped_command_names_cancel_if_its_jobs_continue(
    launcher, in_slurm_job, jobs_continue, lab, monkeypatch, capsys
):
    def receive_signal(*arguments, **options):
        signal.raise_signal(signal.SIGUSR2)

    if in_slurm_job:
        monkeypatch.setenv("SLURM_JOB_ID", "5")
    monkeypatch.setattr("llama_c4.launch.local._Queue.start_ready_jobs", receive_signal)
    monkeypatch.setattr("llama_c4.tuning.jobs.train_slot", receive_signal)
    assert lab.start(f"hydra/launcher={launcher}") == 75
    message = capsys.readouterr().err
    assert ("`llama-c4 cancel study`" in message) == jobs_continue
    assert ("the study was stopped" in message) == (launcher == "debug")


@pytest.mark.slow
def test_local_runs_are_queued_only_while_a_command_can_start_them(lab, monkeypatch):
    monkeypatch.setattr("llama_c4.launch.local.LocalCluster.detach", lambda *arguments: None)
    assert lab.start("hydra/launcher=submitit_local", "hydra.launcher.detach=true") == 0
    folder = Path("study")
    job = JobPaths(folder, StudyFolder(folder).arrays[0].name, 0)
    begin(folder, job.array_name, job.index, job=None)

    with FolderLock(job.lock.parent, job.lock.name):
        assert {task.state for task in StudyFolder(folder).read_tasks()} == {"running", "not started"}
        with FolderLock(jobs_folder(folder)):
            assert {task.state for task in StudyFolder(folder).read_tasks()} == {"running", "queued"}
