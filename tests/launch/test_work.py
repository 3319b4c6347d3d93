"""Units of work dealt out to jobs: each is done once, faults are named and stay alone, and the same command goes on."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from llama_c4.launch.job_status import cancel_jobs, show_all, show_jobs
from llama_c4.launch.settings.launcher_config import select_launcher
from llama_c4.launch.work import Unit, run_work
from llama_c4.runtime.stop_signals import EXIT_STOPPED
from tests.launch.stages import wait_until
from tests.launch.units import calls

ROOT = Path(__file__).resolve().parents[2]
Run = Callable[..., int]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """`run("works", "fails_once", …, on="local")`: a unit for each word, named a, b, …, and one behind them."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "state").touch()

    def unit(name: str, call: str) -> Unit:
        arguments = {"folder": str(tmp_path), "name": name}
        return Unit(label=name, call=f"tests.launch.units:{call}", arguments=arguments, reads=tmp_path / "state")

    def run(*names: str, on: str = "debug", num_jobs: int = 2, words: tuple[str, ...] = ()) -> int:
        work = {"measure": [unit(chr(97 + i), call) for i, call in enumerate(names)], "tell": [unit("last", "works")]}
        return run_work(
            work,
            num_jobs=num_jobs,
            on=on,
            launch=select_launcher([f"hydra/launcher={on}", *words]).resources,
            outputs=tmp_path,
        )

    return run


@pytest.mark.parametrize("on", ["debug", "local"])
def test_units_are_done_once_and_the_same_command_tells_the_last_ones_again(
    on: str, run: Run, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    for _ in range(2):
        assert run("works", "works", "works", on=on) == 0
        said = capfd.readouterr().out.splitlines()
        assert "measure: 3 pieces of work in 2 jobs" in said and said[-1] == "last is done"
    assert [calls(tmp_path, name) for name in ("a", "b", "c", "last")] == [1] * 4


def test_a_unit_that_fails_is_named_and_alone_is_done_again(
    run: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("works", "fails_once", "breaks", "works", num_jobs=1) == 1
    told = capsys.readouterr()
    assert "b: the disk is full\nc: ZeroDivisionError: of ours" in told.err and "last is done" in told.out
    assert run("works", "fails_once", "breaks", "works", num_jobs=1) == 1
    told = capsys.readouterr()
    assert "measure 0: failed: c: ZeroDivisionError" in told.err and "the disk" not in told.err
    assert [calls(tmp_path, name) for name in ("a", "b", "c", "d", "last")] == [1, 2, 2, 1, 1]


def test_a_signal_ends_a_unit_and_the_same_command_goes_on_with_it(run: Run, tmp_path: Path) -> None:
    assert run("works", "is_stopped_once", "works", on="local", num_jobs=1) == EXIT_STOPPED
    assert [calls(tmp_path, name) for name in ("a", "b", "c", "last")] == [1, 1, 0, 0]
    assert run("works", "is_stopped_once", "works", on="local", num_jobs=1) == 0
    assert [calls(tmp_path, name) for name in ("a", "b", "c", "last")] == [1, 2, 1, 1]


def test_jobs_that_are_left_alone_end_with_the_last_stage_and_are_shown(
    run: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("works", "works", on="local", words=("launch.detach=true",)) == 0
    wait_until(lambda: calls(tmp_path, "last"))
    (folder,) = (tmp_path / "jobs").iterdir()
    wait_until(lambda: show_jobs(folder) == 0 and "3 succeeded" in capsys.readouterr().out)
    assert cancel_jobs(folder) == 0 and "3 succeeded" in capsys.readouterr().out
    assert show_all(tmp_path) == 0 and capsys.readouterr().out == f"{folder}\t3 succeeded\n"
    assert show_all(folder) == 0 and capsys.readouterr().out == f"no folder in {folder} has jobs\n"


def test_another_content_of_the_state_is_other_work(run: Run, tmp_path: Path) -> None:
    assert run("works") == 0
    os.utime(tmp_path / "state", (1, 1))
    assert run("works") == 0 and calls(tmp_path, "a") == 2
