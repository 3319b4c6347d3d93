"""A stopped campaign or study continues with its stored settings after an upgrade has changed a default."""

import json
import subprocess
import sys
from itertools import count

import pytest

from llama_c4.commands.main import main
from llama_c4.launch.entry import train_slot
from llama_c4.runtime.stop_signals import EXIT_STOPPED
from tests.blank_figures import skip_figures
from tests.command_line import quiet_environment
from tests.config.package_copy import copy_config_package
from tests.micro_run import BUDGET, DATA, SHAPE
from tests.tuning.micro_study import read_losses

pytestmark = pytest.mark.slow


@pytest.fixture
def run_upgraded(tmp_path):
    """Run a command with a copy of llama_c4 whose evaluation intervals end in short batches by default."""
    root = tmp_path / "upgrade"
    copy_config_package(root, conf=root / "conf")
    defaults = root / "conf/training/default.yaml"
    lines = [line for line in defaults.read_text().splitlines() if not line.startswith("epoch_boundary:")]
    defaults.write_text("\n".join([*lines, "epoch_boundary: exact"]))

    def run(*arguments):
        command = [sys.executable, "-m", "llama_c4", *arguments]
        environment = quiet_environment() | {"PYTHONPATH": str(root)}
        return subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True)

    return run


def build_command(kind, cache, file):
    """Build a command whose runs' losses depend on the changed default."""
    overrides = [*SHAPE, *DATA, *BUDGET, "runtime=cpu", "runtime.threads=1", f"data.cache_dir={cache}"]
    overrides.remove("training.epoch_boundary=exact")
    if kind == "study":
        return ["tune", *overrides, "runtime.seed=1,2", "optim.lr=0.04", "--search", "optim.lr=0.02:0.08"]
    first = {"axes": {"optim.lr": [0.002, 0.01]}, "promote": {"top": 1}}
    stages = {"first": first, "last": {"overrides": ["model.num_layers=2"]}}
    file.write_text(json.dumps({"name": "micro", "overrides": overrides, "seeds": [42], "stages": stages}))
    return ["campaign", str(file), "hydra/launcher=debug"]


@pytest.mark.parametrize(
    ("kind", "jobs_module"), [("campaign", "llama_c4.launch.campaign.jobs"), ("study", "llama_c4.tuning.jobs")]
)
def test_resume_gives_the_losses_of_an_uninterrupted_command(
    kind, jobs_module, run_upgraded, micro_cache, tmp_path, monkeypatch
):
    skip_figures(monkeypatch)
    command = build_command(kind, micro_cache, tmp_path / "micro.yaml")
    whole = tmp_path / "whole"
    assert main([*command, "--folder", str(whole)]) == 0

    stopped = tmp_path / "stopped"
    calls = count()
    monkeypatch.setattr(f"{jobs_module}.train_slot", lambda *job: EXIT_STOPPED if next(calls) else train_slot(*job))
    assert main([*command, "--folder", str(stopped)]) == EXIT_STOPPED
    assert len(read_losses(stopped)) == 1

    repeated = run_upgraded(*command, "--folder", str(stopped))
    assert repeated.returncode == 2
    assert "training.epoch_boundary" in repeated.stderr
    assert f"`llama-c4 resume {stopped}`" in repeated.stderr

    resumed = run_upgraded("resume", str(stopped))
    assert resumed.returncode == 0, resumed.stderr
    assert read_losses(stopped) == read_losses(whole)
