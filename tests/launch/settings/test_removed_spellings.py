"""`launch.KEY`, `launch:` and `launch/NAME.yaml` are errors whose fixes work, also for a stopped sweep."""

import json
import re
import shutil
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.conf_files import conf_dir
from llama_c4.config.errors import ConfigError
from llama_c4.launch.manifest import read_manifest
from llama_c4.launch.settings.command_launcher import select_work_launcher
from llama_c4.launch.sweeps.sweep import read_sweep
from llama_c4.run.compose import compose_config
from tests.launch.lab_files import HEADER, lab, write_config
from tests.launch.settings.resources import read_lab
from tests.micro_run import micro_overrides

__all__ = ["lab"]  # a fixture
pytestmark = [pytest.mark.usefixtures("lab"), pytest.mark.slow]

SLURM = "hydra/launcher=submitit_slurm"


def read_error(function, *args):
    with pytest.raises(ConfigError) as caught:
        function(*args)
    (message,) = caught.value.messages
    return message


def move_keys(message):
    """Follow the error for a file in `launch/`."""
    source, destination = map(Path, re.findall(r"\S*lab/\S+\.yaml", message))
    destination.parent.mkdir(parents=True, exist_ok=True)
    with destination.open("a") as file:
        file.write(source.read_text())
    source.unlink()


@pytest.mark.parametrize("prefix", ["", "+", "++"])
def test_an_override_names_the_key_that_works(prefix):
    message = read_error(read_sweep, [SLURM, f"{prefix}launch.account=lab1"])
    key = re.search(r"hydra\.launcher\.\w+", message)[0]
    assert read_sweep([SLURM, f"{prefix}{key}=lab1"]).launch.account == "lab1"


@pytest.mark.parametrize("command", ["train", "preflight -m", "campaign campaign_demo", "tune", "evaluate outputs"])
def test_every_command_rejects_an_override(command, capsys):
    launcher = [] if command == "train" else ["hydra/launcher=debug"]
    assert main([*command.split(), *launcher, "launch.code_change=refuse"]) == 2
    assert "hydra.launcher.code_change" in "".join(capsys.readouterr())


@pytest.mark.parametrize("read", [read_sweep, select_work_launcher, compose_config])
def test_a_section_is_rejected_with_its_file_and_its_keys(read):
    overrides = ["--config-dir=lab", "+site=ours"]
    write_config("site/ours", HEADER + "launch: {account: lab1}")
    message = read_error(read, overrides)
    assert "site/ours.yaml" in message and "launch.account" in message
    write_config("site/ours", HEADER + "hydra: {launcher: {account: lab1}}")
    assert read_lab("+site=ours").account == "lab1"


@pytest.mark.parametrize("choice", ["slurm", "submitit_slurm", "ours"])
def test_a_file_names_the_file_that_works(choice):
    write_config("hydra/launcher/ours", "defaults: [submitit_slurm]\nqos: high\n")
    write_config("launch/slurm", "account: lab1\nmem: 16G\ntime: 12:00:00\n")
    move_keys(read_error(read_lab, f"hydra/launcher={choice}"))
    resources = read_lab(f"hydra/launcher={choice}")
    assert (resources.account, resources.mem, resources.time) == ("lab1", "16G", "12:00:00")


def test_a_copy_of_the_built_in_files_and_another_launchers_file_are_accepted():
    shutil.copytree(conf_dir() / "launch", "lab/launch")
    write_config("launch/local", "slots: 2")
    assert read_lab(SLURM).account is None


@pytest.fixture
def stop_sweep(micro_cache, tmp_path):
    """`stop_sweep(*overrides)` leaves the record of a sweep of two runs that was stopped before its first run."""

    def stop(*overrides):
        micro = [*micro_overrides(micro_cache, tmp_path / "outputs"), "logging.progress=off", "run.name=null"]
        command = ["train", "-m", "--config-dir=lab", *micro, "runtime.seed=1,2", "hydra/launcher=debug", *overrides]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("llama_c4.launch.sweeps.sweep.run_cluster_sweep", interrupt)
            assert main(command) != 0
        (record,) = Path("outputs").glob(".sweep-*.json")
        return record

    return stop


def interrupt(*args, **kwargs):
    raise KeyboardInterrupt


def check_sweep_resumes():
    assert main(["resume", "outputs"]) == 0
    assert len(list(Path("outputs").glob("*/result.json"))) == 2
    (folder,) = Path("outputs/sweeps").iterdir()
    assert read_manifest(folder)[-1].resources.code_change == "refuse"


def test_a_stopped_sweep_with_an_override_resumes(stop_sweep):
    path = stop_sweep()
    record = json.loads(path.read_text())
    record["overrides"].append("+launch.code_change=refuse")
    path.write_text(json.dumps(record))
    check_sweep_resumes()


def test_a_stopped_sweep_with_a_section_resumes_after_the_fix(stop_sweep, capsys):
    write_config("experiment/ours", "optim: {weight_decay: 0.3}")
    stop_sweep("experiment=ours")
    write_config("experiment/ours", "optim: {weight_decay: 0.3}\nlaunch: {code_change: refuse}")
    assert main(["resume", "outputs"]) == 2
    assert "hydra: {launcher:" in capsys.readouterr().err
    write_config("experiment/ours", "optim: {weight_decay: 0.3}\nhydra: {launcher: {code_change: refuse}}")
    check_sweep_resumes()


def test_a_stopped_sweep_with_a_file_resumes_after_the_fix(stop_sweep, capsys):
    stop_sweep()
    write_config("launch/debug", "code_change: refuse")
    assert main(["resume", "outputs"]) == 2
    move_keys(capsys.readouterr().err)
    check_sweep_resumes()
