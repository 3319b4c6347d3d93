"""Fixtures for the micro run: a one-second training run on a Markov chain that uses the production code paths."""

from __future__ import annotations

import fcntl
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.warm_start import Started, WarmStart, estimate_in_process

ROOT = Path(__file__).resolve().parents[2]

SHAPE = [
    "model=tiny",
    "model.vocab_size=64",
    "model.context_length=16",
    "model.num_layers=1",
    "model.hidden_size=16",
    "model.num_heads=2",
    "model.intermediate_size=32",
]
DATA = [
    "data=markov",
    "data.train_tokens=8192",
    "data.validation_tokens=1000",
    "data.shard_tokens=512",
    "data.successors=4",
]
# 140 blocks in updates of 8, micro-batches of 3; an epoch of 35 blocks ends with a shortened update of 3.
BUDGET = [
    "training.total_tokens=2240",
    "training.epoch_tokens=560",
    "training.batch_tokens=128",
    "training.micro_batch_size=3",
    "lr_schedule.warmup_steps=2",
    "logging.log_every=2",
    "evaluation.subset_blocks=16",
]


@pytest.fixture(autouse=True)
def _estimate_packs_in_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do as the fork server does. `tests/launch/sweeps/test_in_process.py` starts the real child process."""
    monkeypatch.setattr("llama_c4.launch.sweeps.in_process.run_in_child_process", estimate_in_process)


@pytest.fixture
def micro(micro_cache: Path, tmp_path: Path) -> list[str]:
    """Overrides of the micro run, whose run folder is `tmp_path/runs/micro`."""
    return micro_overrides(micro_cache, tmp_path / "runs")


def micro_overrides(cache: Path, runs: Path) -> list[str]:
    """Return the overrides of the micro run for a token cache and an output folder."""
    paths = [f"data.cache_dir={cache}", f"run.output_dir={runs}", "run.name=micro"]
    return [*SHAPE, *DATA, *BUDGET, *paths, "runtime=cpu", "training.micro_batch_size=3", "runtime.threads=1"]


@pytest.fixture
def texts(tmp_path: Path) -> list[str]:
    """Overrides of a five-update micro run on a small text corpus and tokenizer in `tmp_path/corpus`."""
    return text_overrides(tmp_path / "corpus", tmp_path / "cache", tmp_path / "runs")


def text_overrides(corpus: Path, cache: Path, runs: Path) -> list[str]:
    """Write a small text corpus and return the overrides of a five-update micro run on it."""
    from tests.data.small_corpus import write_corpus

    data = write_corpus(corpus, documents=60)
    files = ["data=c4_files", f"data.files={data.files}", f"data.tokenizer={data.tokenizer}"]
    small = ["data.tokenizer_revision=null", "data.shard_tokens=512", "data.prepare_processes=1"]
    budget = ["training.total_tokens=560", "training.epoch_tokens=560", "logging.progress=off"]
    paths = [f"data.cache_dir={cache}", f"run.output_dir={runs}", "run.name=micro"]
    model = [*SHAPE, "model.vocab_size=320"]
    return [*model, *files, *small, *BUDGET, *budget, *paths, "runtime=cpu", "training.micro_batch_size=3"]


def remove_tokenizer(run_dir: Path | str) -> None:
    """Make a run folder look like one from before version 0.9, which has no copy of its tokenizer."""
    for name in ("tokenizer.json", "tokenizer_info.json"):
        Path(run_dir, name).unlink()


Command = Callable[..., "subprocess.CompletedProcess[str]"]
Start = Callable[..., Started]


@pytest.fixture
def start(warm: WarmStart) -> Start:
    """`start(*overrides)` launches train.py in a separate process. See `WarmStart.start` for `pauses_at`."""

    def begin(*overrides: str, cwd: Path = ROOT, pauses_at: Path | None = None) -> Started:
        return warm.start(["train.py", *overrides], cwd=cwd, environment=quiet_environment(), pauses_at=pauses_at)

    return begin


@pytest.fixture
def train(start: Start) -> Command:
    """`train(*overrides)` runs train.py to completion and returns its output and exit code."""
    return lambda *overrides, cwd=ROOT: start(*overrides, cwd=cwd).completed()


@pytest.fixture
def llama_c4(warm: WarmStart) -> Command:
    """`llama_c4(*args)` runs the command line tool in a separate process."""

    def run(*args: str, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
        return warm.start(["llama-c4", *args], cwd=cwd, environment=quiet_environment()).completed()

    return run


@pytest.fixture(scope="session")
def demo_cache(warm: WarmStart, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The demo's token cache. Preparing it is slow, so all xdist workers share one copy."""
    is_xdist_worker = "PYTEST_XDIST_WORKER" in os.environ
    base = tmp_path_factory.getbasetemp()
    folder = (base.parent if is_xdist_worker else base) / "demo"
    folder.mkdir(exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "cache").exists():
            args = ["llama-c4", "prepare", "experiment=demo", f"data.cache_dir={folder / 'cache'}"]
            done = warm.start(args, cwd=folder, environment=quiet_environment()).completed()
            assert done.returncode == 0, done.stderr
    return folder / "cache"


def quiet_environment() -> dict[str, str]:
    """Return an environment with one thread per process, no Hub access and no terminal colors."""
    return {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "PYTHONPATH": str(ROOT), "NO_COLOR": "1"}
