"""Launchers, sweepers and their keys complete in the shell."""

import subprocess
import sys

import pytest

from llama_c4.commands.completion import print_completions


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("hydra/", ["hydra/launcher=", "hydra/sweeper="]),
        ("hydra/launcher=sub", ["hydra/launcher=submitit_local", "hydra/launcher=submitit_slurm"]),
        ("hydra/sweeper=b", ["hydra/sweeper=basic"]),
        ("optim.lr=1,2 hydra/launcher=submitit_slurm ++hydra.launcher.gr", ["++hydra.launcher.gres="]),
        ("hydra/launcher=unknown hydra.launcher.", []),
        ("--config-dir lab hydra/launcher=m", ["hydra/launcher=mine"]),
        ("--config-dir lab hydra/launcher=mine hydra.launcher.gr", ["hydra.launcher.gres="]),
    ],
)
def test_plugins_and_their_keys_are_completed(line, expected, tmp_path, monkeypatch, capsys):
    group = tmp_path / "lab" / "hydra" / "launcher"
    group.mkdir(parents=True)
    (group / "mine.yaml").write_text("defaults: [submitit_slurm]")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMP_LINE", f"python train.py -m {line}")
    print_completions("bash")
    assert capsys.readouterr().out.split() == expected


@pytest.mark.slow
def test_completion_imports_no_torch_and_hydra_only_for_plugins():
    code = """
import sys
from llama_c4.config.composition.completion import complete_argument
assert complete_argument("model=", []) and "hydra" not in sys.modules
assert complete_argument("hydra/sweeper=", [])
assert complete_argument("hydra.launcher.", ["hydra/launcher=submitit_slurm"])
assert "torch" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True)
