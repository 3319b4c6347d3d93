"""A sweep that was stopped with `launch.KEY` or a section `launch:` resumes."""

import json
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.manifest import read_manifest
from tests.launch.lab_files import lab, write_config
from tests.micro_run import micro_overrides

__all__ = ["lab"]  # a fixture
pytestmark = [pytest.mark.usefixtures("lab"), pytest.mark.slow]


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
    assert "launch" in capsys.readouterr().err
    write_config("experiment/ours", "optim: {weight_decay: 0.3}\nhydra: {launcher: {code_change: refuse}}")
    check_sweep_resumes()
