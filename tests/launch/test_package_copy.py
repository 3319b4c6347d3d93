"""The jobs of a clone run the package as it was submitted."""

import errno
import json
import os
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.status_progress import read_progress
from llama_c4.launch import package_copy
from llama_c4.launch.job_folder import find_job_folders
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.package_copy import PACKAGES_FOLDER, locate_package_copy, store_package_copy
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.results.runs.run_summary import find_run_folders
from llama_c4.runtime.code_version import SUBMISSION_FILE
from llama_c4.storage.checkpoint.paths import is_package_copy
from tests.clone import Clone
from tests.disk_faults import CrashModel, fail_once
from tests.end_to_end.extensions.lab import DETACHED, read_loss
from tests.micro_run import micro_overrides
from tests.model.source_edits import LLAMA_FILE

ACTIVATION = "F.silu(self.w_gate(x))"
BROKEN = "raise RuntimeError('the next idea')"


@pytest.mark.slow
def test_copy_has_only_the_packages_files_and_is_repaired(tmp_path):
    store_package_copy(tmp_path)
    copy = tmp_path / locate_package_copy()
    assert is_package_copy(copy)
    assert {path.name for path in copy.iterdir()} == {"llama_c4", "__main__.py", SUBMISSION_FILE}
    suffixes = {path.suffix for path in (copy / "llama_c4").rglob("*") if path.is_file()}
    assert suffixes == {".py", ".yaml", ".css", ".js"} and (copy / "llama_c4/conf/train.yaml").is_file()

    original = (copy / LLAMA_FILE).read_bytes()
    (copy / LLAMA_FILE).write_text("edited")
    store_package_copy(tmp_path)
    assert (copy / LLAMA_FILE).read_bytes() == original and list((tmp_path / PACKAGES_FOLDER).iterdir()) == [copy]


def test_an_installed_package_gets_no_copy(monkeypatch):
    monkeypatch.setattr(package_copy, "is_clone", lambda: False)
    assert locate_package_copy() is None


@pytest.mark.slow
def test_script_of_a_copy_survives_a_crash_so_that_no_job_succeeds_without_running(tmp_path, monkeypatch):
    disk = CrashModel(tmp_path, monkeypatch)
    store_package_copy(tmp_path)
    script = tmp_path / locate_package_copy() / "__main__.py"
    assert disk.take_image()[str(script)] == script.read_bytes()


def test_scans_skip_the_lost_and_found_folder_of_a_volume(tmp_path, monkeypatch):
    (tmp_path / "lost+found").mkdir()
    fail_once(monkeypatch, "list", "lost+found", number=errno.EACCES)
    assert not list(find_run_folders(tmp_path))


def test_scans_do_not_enter_a_copy(tmp_path, monkeypatch):
    run = tmp_path / "run"
    copy = tmp_path / "sweeps/slurm-1" / PACKAGES_FOLDER / "0123456789ab"
    for folder in (run, copy / "llama_c4/conf"):  # the user's clone may have a conf/config.yaml
        folder.mkdir(parents=True)
        (folder / "config.yaml").write_text("{}")
    listed = []
    scandir = os.scandir

    def record_listing(path):
        listed.append(Path(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", record_listing)
    assert list(find_run_folders(tmp_path)) == [run]
    assert [task.folder for task in read_progress(tmp_path).tasks] == [run]
    assert not find_job_folders(tmp_path)
    assert copy.parent in listed and copy not in listed


@pytest.mark.parametrize("path", ["conf", "submitted/run", "submitted/packages/run", "packages/0123456789ab"])
def test_scans_find_runs_whose_paths_resemble_a_copy(tmp_path, path):
    run = tmp_path / path
    run.mkdir(parents=True)
    (run / "config.yaml").write_text("{}")
    (run.parent / SUBMISSION_FILE).write_text("{}")
    assert list(find_run_folders(tmp_path)) == [run]


@pytest.mark.release
def test_ranks_and_trusted_resume_run_the_submitted_edit(micro_cache, tmp_path):
    clone = Clone(tmp_path / "clone")
    run = tmp_path / "runs/micro"
    sweep = ["train", "-m", *micro_overrides(micro_cache, run.parent), *DETACHED, "runtime.processes=2"]
    clone.edit(LLAMA_FILE, ACTIVATION, "F.relu(self.w_gate(x))")
    clone.run(*sweep)
    clone.commit()
    clone.run(*sweep)
    (folder,) = (run.parent / "sweeps").iterdir()
    assert len(list((folder / PACKAGES_FOLDER).iterdir())) == 1
    commit = clone.git("rev-parse", "HEAD")

    clone.edit(LLAMA_FILE, "F.relu(", "F.gelu(")
    clone.edit("llama_c4/run/lifecycle.py", "\nclass ", f"\n{BROKEN}\nclass ")
    clone.run_queued_jobs(folder)
    loss = read_loss(run)
    assert json.loads((run / "environment.json").read_text())["git"]["commit"] == commit
    assert "F.relu(" in next(run.glob(f"code/*/{LLAMA_FILE}")).read_text()

    shutil.rmtree(run)
    clone.run("resume", str(folder), "--trust-code")
    clone.run_queued_jobs(folder)
    assert read_loss(run) == loss and len(list((folder / PACKAGES_FOLDER).iterdir())) == 1


@pytest.mark.release
@pytest.mark.slurm
def test_slurm_job_records_the_edit_of_its_submission(slurm, micro_cache, tmp_path):
    clone = Clone(tmp_path / "clone")
    run = tmp_path / "runs/micro"
    launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.partition=main", "hydra.launcher.cpus_per_task=1"]
    waits = f"hydra.launcher.setup=['until test -e {tmp_path}/edited; do sleep 0.1; done']"
    clone.edit(LLAMA_FILE, ACTIVATION, "F.relu(self.w_gate(x))")
    clone.run("train", "-m", *micro_overrides(micro_cache, run.parent), *launcher, waits, "hydra.launcher.detach=true")
    shutil.rmtree(clone.path / "llama_c4/model")
    (tmp_path / "edited").touch()

    (folder,) = (run.parent / "sweeps").iterdir()
    SlurmCluster().wait(folder, [read_manifest(folder)[0].array])
    assert read_loss(run) > 0 and "F.relu(" in next(run.glob(f"code/*/{LLAMA_FILE}")).read_text()
