"""A job starts where it was submitted, and SLURM gets no folder whose path it would change."""

import subprocess
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.errors import ConfigError
from llama_c4.launch.slurm.cluster import SlurmCluster
from llama_c4.launch.slurm.folder_path import check_folder_path
from tests.launch.job_arrays import make_array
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


@pytest.mark.slow
def test_cd_in_setup_does_not_move_the_job(fake, tmp_path, monkeypatch):
    start = tmp_path / "two words"
    (start / "node").mkdir(parents=True)
    monkeypatch.chdir(start)
    setup = ("cd node", "touch prepared")
    array = make_array("a", 1, "note", setup=setup, python="sh -c 'touch trained'", use_srun=False)
    SlurmCluster().submit(Path("sweep"), [array])
    subprocess.run(["bash", fake.folder / "1.sh"], check=True)
    assert (start / "node/prepared").exists() and (start / "trained").exists()
