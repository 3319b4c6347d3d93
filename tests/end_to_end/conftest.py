"""Fixtures for the micro run, and for commands that run in a separate process."""

import subprocess
from pathlib import Path

import pytest

from tests.blank_figures import skip_figure_files, skip_figures
from tests.checkout import ROOT
from tests.command_line import Command, Start, quiet_environment
from tests.micro_run import micro_overrides, text_overrides
from tests.session_folder import lock_session_folder
from tests.warm_start import Started, WarmStart, estimate_in_process


@pytest.fixture(autouse=True)
def _estimate_packs_in_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do as the fork server does. `tests/launch/sweeps/test_in_process.py` starts the real child process."""
    monkeypatch.setattr("llama_c4.launch.sweeps.in_process.run_in_child_process", estimate_in_process)


@pytest.fixture
def micro(micro_cache: Path, tmp_path: Path) -> list[str]:
    """Overrides of the micro run, whose run folder is `tmp_path/runs/micro`."""
    return micro_overrides(micro_cache, tmp_path / "runs")


@pytest.fixture
def texts(tmp_path: Path) -> list[str]:
    """Overrides of a five-update micro run on a small text corpus and tokenizer in `tmp_path/corpus`."""
    return text_overrides(tmp_path / "corpus", tmp_path / "cache", tmp_path / "runs")


@pytest.fixture
def blank_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Draw no figures in the reports of this process."""
    skip_figures(monkeypatch)


@pytest.fixture
def blank_figure_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Draw a report's figures only in its page."""
    skip_figure_files(monkeypatch)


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
    with lock_session_folder(tmp_path_factory, "demo") as folder:
        if not (folder / "cache").exists():
            args = ["llama-c4", "prepare", "experiment=demo", f"data.cache_dir={folder / 'cache'}"]
            done = warm.start(args, cwd=folder, environment=quiet_environment()).completed()
            assert done.returncode == 0, done.stderr
    return folder / "cache"
