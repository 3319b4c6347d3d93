"""What `status` reports about a study's jobs."""

from dataclasses import replace
from pathlib import Path

from llama_c4.launch.paths import jobs_folder
from llama_c4.launch.slurm.job_states import TOP_UP_LOCK
from llama_c4.runtime.folder_lock import FolderLock
from llama_c4.tuning.schedule import StudyFolder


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
