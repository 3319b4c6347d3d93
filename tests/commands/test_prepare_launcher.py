"""`prepare` runs where it is typed, and warns about a launcher."""

import shlex
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.config.composition.command import check_single_run

pytestmark = pytest.mark.slow

TOY = ["model=tiny", "data=markov", "data.train_tokens=40000", "training.total_tokens=32768"]


@pytest.mark.parametrize(
    ("launcher", "ignored"),
    [
        ("hydra/launcher=submitit_slurm hydra.launcher.gres=gpu:1", "submitit_slurm hydra.launcher.gres=gpu:1"),
        ("--config-dir=mine experiment=site", "hydra/launcher=submitit_slurm"),
    ],
    ids=["typed", "from a file"],
)
def test_launcher_is_ignored_with_usable_advice(
    launcher: str, ignored: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    experiments = tmp_path / "mine" / "experiment"
    experiments.mkdir(parents=True)
    (experiments / "site.yaml").write_text("# @package _global_\ndefaults: [override /hydra/launcher: submitit_slurm]")
    assert main(["prepare", *TOY, *launcher.split()]) == 0
    output = capsys.readouterr()
    warning, job = output.err.splitlines()
    assert ignored in warning and "data.prepare_processes" in warning

    program, *_, wrapped = shlex.split(job)
    assert program == "sbatch" and main(shlex.split(wrapped)[1:]) == 0
    check_single_run(shlex.split(output.out.partition("llama-c4 train ")[2]))
