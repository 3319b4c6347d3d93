"""Add the example files of docs/extending.md to a copy of the checkout and check that they work as written."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

ROOT = Path(__file__).resolve().parents[2]
FILE = re.compile(r"`((?:llama_c4|conf)/\S+\.(?:py|yaml))`[^`]*\n\n *```\w+\n(.*?)```", re.DOTALL)
FORMULA = """

def lion(name: str, x: Tensor, history: History, lrs: Sequence[float], optim: Any) -> Tensor:
    (beta1, beta2), m = optim.init_args["betas"], torch.zeros_like(x)
    for g, lr in zip(history, lrs, strict=True):
        x = x - lr * ((optim.weight_decay if x.dim() > 1 else 0.0) * x + torch.sign(beta1 * m + (1 - beta1) * g))
        m = beta2 * m + (1 - beta2) * g
    return x


REFERENCES["lion"] = lion
"""
SMALL = [
    "model=tiny", "model.vocab_size=280", "model.context_length=16", "model.num_layers=1", "model.hidden_size=8",
    "model.num_heads=2", "model.intermediate_size=16", "data=table", "data.shard_tokens=4096", "optim=lion",
    "training.total_updates=4",
    "training.epoch_updates=2", "training.batch_tokens=64", "lr_schedule.warmup_steps=1", "runtime=cpu", "run.name=one",
]  # fmt: skip


@pytest.fixture(scope="module")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the checkout that contains the example files."""
    checkout = tmp_path_factory.mktemp("extended")
    for folder in ("llama_c4", "conf", "sweeps", "tests"):
        shutil.copytree(ROOT / folder, checkout / folder, ignore=shutil.ignore_patterns("__pycache__"))
    examples = FILE.findall((ROOT / "docs" / "extending.md").read_text(encoding="utf-8"))
    for name, text in examples:
        assert not (checkout / name).exists()
        (checkout / name).write_text(dedent(text), encoding="utf-8")
    assert len(examples) == 4
    return checkout


def run_python(copy: Path, *args: str, cwd: Path) -> str:
    process = subprocess.run(
        [sys.executable, *args],
        cwd=cwd,
        env={**os.environ, "PYTHONPATH": str(copy), "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


@pytest.mark.slow
def test_example_optimizer_passes_the_contract_tests(copy: Path) -> None:
    with (copy / "tests" / "optim" / "references.py").open("a", encoding="utf-8") as file:
        file.write(FORMULA)
    args = ["-m", "pytest", "tests/optim/test_contract.py", "-k", "lion", "-p", "no:cacheprovider"]
    assert " passed" in run_python(copy, *args, cwd=copy)


@pytest.mark.slow
def test_example_source_can_be_prepared_and_trained_on(copy: Path, tmp_path: Path) -> None:
    texts = [" ".join(f"{number * word * 7919 % 99991:x}" for word in range(100)) for number in range(40)]
    (tmp_path / "texts.csv").write_text("\n".join(["text", *texts]), encoding="utf-8")
    commands = f"from llama_c4.commands.main import main; print([main([c, *{SMALL}]) for c in ('prepare', 'train')])"
    assert "[0, 0]" in run_python(copy, "-c", commands, cwd=tmp_path)
    assert (tmp_path / "outputs" / "one" / "result.json").is_file()
