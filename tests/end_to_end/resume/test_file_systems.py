"""Run folders on file systems without locks and on read-only ones: reading goes on, writing tells what is missing."""

from __future__ import annotations

import errno
import fcntl
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from llama_c4.commands.error_handling import guarded
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.errors import CheckpointError
from llama_c4.launch.local import LocalCluster
from tests.end_to_end.conftest import micro_overrides
from tests.fake_runs import write_run
from tests.launch.stages import stage_of
from tests.mounts import read_only_view


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    """A run that has ended, one that goes on, and the jobs of a sweep, of which none has started."""
    place = tmp_path / "runs"
    write_run(place, "done")
    status = place / "done" / "status.json"
    status.write_text(json.dumps(json.loads(status.read_text()) | {"run_id": "0123456789ab"}))
    write_run(place, "going-on", updates=50, state="training")
    LocalCluster().submit(place / "sweeps" / "local-1", [stage_of("a", 2, "note")])
    return place


@pytest.fixture
def read_only(runs: Path) -> Iterator[Path]:
    with read_only_view(runs) as view:
        yield view


def no_flock(*_: object) -> NoReturn:
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


def read(place: Path, out: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, str]:
    """What the commands that only read say."""
    commands = {
        "runs": ["runs", str(place)],
        "jobs": ["jobs", str(place / "sweeps" / "local-1")],
        "report": ["report", str(place), "--out", str(out)],
    }
    said: dict[str, str] = {}
    for name, words in commands.items():
        assert main(words) == 0
        said[name] = capsys.readouterr().out
    return said


def test_without_locks_runs_can_be_read_and_a_new_one_says_so(
    runs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(fcntl, "flock", no_flock)
    said = read(runs, tmp_path / "report.html", capsys)
    assert "finished" in said["runs"] and "training?" in said["runs"] and "2 pending" in said["jobs"]
    cluster, stages = LocalCluster(), [stage_of("a", 2, "note")]
    with pytest.raises(CheckpointError, match=r"this file system has no locks .*; set run.output_dir"):
        cluster.wait(runs / "sweeps" / "local-1", stages)
    with pytest.raises(CheckpointError, match="this file system has no locks"):
        cluster.leave(runs / "sweeps" / "local-1")


def test_read_only_runs_can_be_read_and_what_writes_says_so(
    read_only: Path, micro_cache: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    said = read(read_only, tmp_path / "report.html", capsys)
    assert "finished" in said["runs"] and "interrupted" in said["runs"] and "2 pending" in said["jobs"]
    run = micro_overrides(micro_cache, read_only)
    sweep = ["-m", "hydra/launcher=debug", *run, "run.name=null", "optim.lr=1e-3,2e-3"]
    commands = {
        "may not be written; choose another run.output_dir": lambda: train_main(run),
        "may not be written": lambda: train_main(sweep),
        "(Read-only file system)": lambda: main(["jobs", str(read_only / "sweeps" / "local-1"), "--cancel"]),
        "W&B's files belong there": lambda: main(["wandb-sync", "--offline", str(read_only / "done")]),
    }
    for part, command in commands.items():
        assert command() in (1, 2)
        assert part in (told := capsys.readouterr().err) and "Traceback" not in told


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EACCES])
def test_a_place_that_takes_no_file_is_told_in_one_line(number: int, capsys: pytest.CaptureFixture[str]) -> None:
    def fail() -> int:
        raise OSError(number, os.strerror(number), "/some/file")

    assert guarded(fail) == 1
    said = capsys.readouterr().err
    assert said.startswith("/some/file: cannot be ") and os.strerror(number) in said and said.count("\n") == 1
