"""A job works where it was submitted, and SLURM gets no folder whose path it would change."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.launch.job_folder import find_job_folders
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.slurm.limits import check_folder_path
from llama_c4.launch.work import WorkUnit, do_units, run_work
from tests.checkout import ROOT
from tests.launch.job_arrays import kinds, make_array, run
from tests.launch.slots import rows
from tests.launch.units import calls
from tests.micro_run import micro_overrides
from tests.tuning.micro_study import list_arguments

CAMPAIGN = "name: toy\nseeds: [1]\nstages: {first: {axes: {optim.lr: [0.01]}}}\n"


@pytest.mark.parametrize("name", ["top5%j", "%A/study", "%4t", "%u", "a%%b", "my%20runs", "a\\b", "a\nb", "a\x1bb"])
def test_patterns_and_control_characters_are_rejected(name, tmp_path):
    (error,) = check_folder_path(tmp_path / name, [make_array("a", 1, "note")])
    assert str(tmp_path) in error and error.isprintable()


@pytest.mark.parametrize("name", ["top5%", "5%_warmup", "5%decay", "two words", "größe"])
def test_other_paths_are_accepted(name, tmp_path):
    assert not check_folder_path(tmp_path / name, [make_array("a", 1, "note", submitit_folder="logs/%j")])


def test_pattern_is_harmless_if_the_logs_are_elsewhere(tmp_path):
    arrays = [make_array("a", 1, "note", submitit_folder=str(tmp_path / "logs/%j"))]
    assert not check_folder_path(tmp_path / "top5%j", arrays)
    assert check_folder_path(tmp_path / "a\nb", arrays)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["train", "tune", "campaign"])
def test_commands_reject_the_folder_before_writing(command, fake, micro_cache, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    folder = Path("top5%j")
    Path("toy.yaml").write_text(CAMPAIGN)
    run_settings = [
        text
        for text in micro_overrides(micro_cache, folder)
        if not text.startswith(("run.", "optim.lr", "runtime.seed"))
    ]
    arguments = {
        "train": ["train", "-m", *run_settings, f"run.output_dir={folder}"],
        "tune": list_arguments(micro_cache, folder),
        "campaign": ["campaign", "toy.yaml", *run_settings, "--folder", str(folder)],
    }
    assert main([*arguments[command], "hydra/launcher=submitit_slurm"]) == 2
    assert "`%j`" in capsys.readouterr().err
    assert not list(tmp_path.glob("top5*")) and not fake.scripts()


@pytest.mark.slow
def test_stored_folder_is_not_submitted_again(fake, tmp_path):
    with pytest.raises(ConfigError, match="%j"):
        SlurmCluster().submit(tmp_path / "top5%j", [make_array("a", 1, "note")])
    assert not fake.scripts()


@pytest.fixture
def project(tmp_path, monkeypatch):
    """The working directory, from which jobs are submitted."""
    (tmp_path / "two words").mkdir()
    monkeypatch.chdir(tmp_path / "two words")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    return Path.cwd()


@pytest.mark.slow
@pytest.mark.slurm
@pytest.mark.timeout(600)
def test_every_rank_works_in_the_directory_of_its_submission(slurm, cluster, project, tmp_path):
    image = tmp_path / "image"
    image.mkdir()
    for directory in (project, image):
        (directory / "lab_module.py").touch()
    wrapper = shlex.join(["sh", "-c", 'cd "$0" && exec "$@"', str(image), sys.executable])
    arrays = [
        make_array("chdir", 1, "locates", nodes=2, srun_args=[f"--chdir={image}"]),
        make_array("wrapper", 1, "locates", python=wrapper),
        make_array("setup", 1, "locates", setup=[f"cd {image}"], use_srun=False),
    ]
    assert kinds(run(cluster, Path("jobs"), arrays)) == {"succeeded"}
    expected = f"{project} imports {project / 'lab_module.py'}"
    for array in arrays:
        assert rows(Path("jobs"), array.name, 0) == [expected] * array.resources.num_tasks


@pytest.mark.slow
@pytest.mark.parametrize("is_relative", [True, False])
def test_a_job_without_its_directory_trains_only_into_an_absolute_folder(
    is_relative, fake, warm_jobs, micro_cache, project, tmp_path, monkeypatch, capsys
):
    outputs = tmp_path / "outputs"
    overrides = micro_overrides(micro_cache, Path("../outputs") if is_relative else outputs)
    launcher = ["hydra/launcher=submitit_slurm", "hydra.launcher.use_srun=false", "hydra.launcher.detach=true"]
    assert main(["train", "-m", *overrides, *launcher]) == 0
    workspace = tmp_path / "image" / "workspace"
    workspace.mkdir(parents=True)
    monkeypatch.chdir(workspace)
    project.rmdir()
    job = subprocess.run(["bash", fake.folder / "1.sh"], env={**os.environ, "SLURM_JOB_ID": "1"}, timeout=600)
    project.mkdir()

    assert bool(job.returncode) == is_relative
    assert (outputs / "micro" / "result.json").exists() != is_relative
    assert list(workspace.parent.rglob("*")) == [workspace]
    (log,) = outputs.glob("sweeps/*/stages/sweep/logs/000.log")
    assert f"cannot enter {project}" in log.read_text()
    capsys.readouterr()
    assert main(["status", str(outputs)]) == 0
    assert (f"cannot enter {project}" in capsys.readouterr().out) == is_relative


@pytest.mark.slow
def test_work_units_do_not_run_without_their_directory(fake, project, tmp_path, monkeypatch):
    arguments = {"folder": str(tmp_path), "name": "unit"}
    unit = WorkUnit(label="a", call="tests.launch.units:works", arguments=arguments, reads=tmp_path, digest="")
    resources = make_array("a", 1, "note", detach=True).resources
    monkeypatch.setattr("llama_c4.launch.work.JOBS_DIR", tmp_path / "jobs")
    assert run_work({"a": [unit]}, num_jobs=1, launcher="slurm", resources=resources) == 0
    (folder,) = find_job_folders(tmp_path)
    monkeypatch.chdir(tmp_path)
    project.rmdir()
    with pytest.raises(ConfigError, match="two words"):
        do_units(folder, "a", 0)
    assert calls(tmp_path, "unit") == 0
