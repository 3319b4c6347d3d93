"""A file or folder is there whole or not at all, whatever happens while it is written."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.runtime import atomic_io

ROOT = Path(__file__).resolve().parents[2]


def test_an_error_while_writing_leaves_the_old_file_and_no_side_file(tmp_path: Path) -> None:
    path = tmp_path / "a.bin"
    path.write_bytes(b"old")
    with pytest.raises(RuntimeError), atomic_io.replace_file(path) as file:
        file.write(b"half of the new")
        raise RuntimeError
    assert {p.name: p.read_bytes() for p in tmp_path.iterdir()} == {"a.bin": b"old"}


def test_an_error_while_a_folder_is_filled_leaves_none(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError), atomic_io.new_folder(tmp_path / "export") as side:
        (side / "half").write_bytes(b"x")
        raise RuntimeError
    assert list(tmp_path.iterdir()) == []


def test_a_folder_that_is_there_is_never_replaced(tmp_path: Path) -> None:
    (tmp_path / "export").mkdir()
    with pytest.raises(FileExistsError), atomic_io.new_folder(tmp_path / "export"):
        raise AssertionError("the block must not be entered")


@pytest.mark.parametrize("call", ["os.fsync", "os.replace", "os.rename"])
def test_a_kill_at_any_call_of_the_system_leaves_a_whole_file(call: str, tmp_path: Path) -> None:
    path = tmp_path / "status.json"
    atomic_io.write_json(path, {"n": 0})
    ends = []
    for kill_at in range(1, 4):
        code = f"""
import os, signal, sys
from pathlib import Path
from llama_c4.runtime import durable
true, calls = {call}, 0
def dying(*args, **kwargs):
    global calls
    calls += 1
    if calls == {kill_at}:
        os.kill(os.getpid(), signal.SIGKILL)
    return true(*args, **kwargs)
{call} = dying
durable.write_json(Path({str(path)!r}), {{"n": {kill_at}}})
"""
        ends.append(subprocess.run([sys.executable, "-c", code], cwd=ROOT, env={**os.environ}).returncode)
        assert atomic_io.read_json(path)["n"] in range(kill_at + 1)
        atomic_io.remove_side_files(tmp_path)
        assert [p.name for p in tmp_path.iterdir()] == ["status.json"]
    assert ends[-1] == 0 and (ends[0] == -signal.SIGKILL or call != "os.fsync")


def test_files_that_belong_together_are_all_replaced_or_none(tmp_path: Path) -> None:
    page, figure = tmp_path / "page", tmp_path / "figures" / "one"
    atomic_io.replace_files({figure: b"1", page: b"2"})
    assert (figure.read_bytes(), page.read_bytes()) == (b"1", b"2")
    atomic_io.side_path(page).symlink_to("/dev/full")
    with pytest.raises(OSError, match="No space left"):
        atomic_io.replace_files({figure: b"3", tmp_path / "more" / "two": b"4", page: b"5"})
    assert (figure.read_bytes(), page.read_bytes()) == (b"1", b"2")
    assert {path.name for path in tmp_path.rglob("*")} == {"page", "figures", "one"}


def test_a_torn_last_line_is_cut_before_the_next_is_added(tmp_path: Path) -> None:
    path = tmp_path / "lineage.jsonl"
    path.write_bytes(b'{"n": 1}\n{"n": 2')
    atomic_io.append_json_line(path, {"n": 3})
    assert [json.loads(line) for line in path.read_text().splitlines()] == [{"n": 1}, {"n": 3}]


def test_what_cannot_be_written_is_told_with_the_space_that_is_free(tmp_path: Path) -> None:
    with pytest.raises(TrainingError, match=r"none/a\.json: cannot be written \(No such file or directory\)$"):
        atomic_io.write_json(tmp_path / "none" / "a.json", {})
    (tmp_path / ".b.json.partial").symlink_to("/dev/full")
    with pytest.raises(TrainingError, match=r"No space left on device\); about 3 bytes are needed, .* are free"):
        atomic_io.write_json(tmp_path / "b.json", {})
    assert list(tmp_path.iterdir()) == []


def test_a_number_that_is_not_finite_is_no_json(tmp_path: Path) -> None:
    with pytest.raises(ValueError):
        atomic_io.write_json(tmp_path / "a.json", {"loss": float("nan")})
    (tmp_path / "a.json").write_text("{")
    with pytest.raises(CheckpointError, match=r"a\.json: is not JSON"):
        atomic_io.read_json(tmp_path / "a.json")
