"""Launcher files in the styles that labs use, all with the same resources."""

from pathlib import Path
from textwrap import indent

import pytest

RESOURCES = """\
partition: low
timeout_min: 90
gres: gpu:a100:1
cpus_per_task: 2
mem_per_cpu: 100
exclude:
additional_parameters: {nice: 5}
"""
SETTINGS = RESOURCES + "submitit_folder: ${hydra.sweep.dir}/.submitit/%j\nname: ${hydra.job.name}\n"
EXTENDS = "defaults:\n  - submitit_slurm\n" + SETTINGS
TARGET = "_target_: hydra_plugins.hydra_submitit_launcher.submitit_launcher.SlurmLauncher\n" + SETTINGS
HEADER = "# @package _global_\ndefaults:\n  - override /hydra/launcher: submitit_slurm\n"
OVERRIDES = HEADER + "hydra:\n  launcher:\n" + indent(SETTINGS, "    ")
LAB_FILES = [
    pytest.param(path, "=".join(path.rsplit("/", 1)), text, id=f"{path}-{style}")
    for style, text, paths in [
        ("defaults", EXTENDS, ["hydra/launcher/ours", "hydra/launcher/slurm"]),
        ("target", TARGET, ["hydra/launcher/ours"]),
        ("override", OVERRIDES, ["hydra/launcher/ours", "experiment/ours"]),
        ("plain", SETTINGS, ["hydra/launcher/slurm", "hydra/launcher/submitit_slurm"]),
    ]
    for path in paths
]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    """Work in a temporary directory with an empty config folder `lab`."""
    monkeypatch.chdir(tmp_path)
    Path("lab").mkdir()


def write_config(name, text):
    path = Path("lab", f"{name}.yaml")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
