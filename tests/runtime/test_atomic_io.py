"""Files and folders are written atomically, whatever interrupts the write."""

import errno
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError

import pytest

from llama_c4.config.errors import CheckpointError, ConfigError, TrainingError
from llama_c4.config.instantiate import translate_user_errors
from llama_c4.runtime import atomic_io
from llama_c4.runtime.file_lookup import read_bytes
from tests.checkout import ROOT
from tests.linux import needs_linux


def test_error_keeps_old_file_and_removes_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "a.bin"
    path.write_bytes(b"old")
    with pytest.raises(RuntimeError), atomic_io.atomic_write(path) as file:
        file.write(b"half of the new")
        raise RuntimeError
    assert {p.name: p.read_bytes() for p in tmp_path.iterdir()} == {"a.bin": b"old"}


@pytest.mark.parametrize("is_group", [False, True])
def test_file_is_synced_before_the_rename_and_its_folder_after(
    is_group: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a.bin"
    path.write_bytes(b"old")
    syncs = []

    def record_sync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        is_folder = os.path.samestat(status, tmp_path.stat())
        synced = "folder" if is_folder else f"{status.st_size} bytes"
        syncs.append((synced, path.read_bytes()))

    monkeypatch.setattr(os, "fsync", record_sync)
    if is_group:
        atomic_io.atomic_write_files({path: b"newer"})
    else:
        with atomic_io.atomic_write(path) as file:
            file.write(b"newer")
    assert syncs == [("5 bytes", b"old"), ("folder", b"newer")]


def test_error_leaves_no_partial_folder(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError), atomic_io.atomic_folder(tmp_path / "export") as temp_folder:
        (temp_folder / "half").write_bytes(b"x")
        raise RuntimeError
    assert list(tmp_path.iterdir()) == []


def test_existing_folder_is_never_replaced(tmp_path: Path) -> None:
    (tmp_path / "export").mkdir()
    with pytest.raises(FileExistsError), atomic_io.atomic_folder(tmp_path / "export"):
        raise AssertionError("the block must not be entered")


@pytest.mark.slow
@pytest.mark.parametrize("call", ["os.fsync", "os.replace", "os.rename"])
def test_kill_at_any_system_call_leaves_a_complete_file(call: str, tmp_path: Path) -> None:
    path = tmp_path / "status.json"
    atomic_io.write_json(path, {"n": 0})
    exit_codes = []
    for kill_at in range(1, 4):
        code = f"""
import os, signal, sys
from pathlib import Path
from llama_c4.runtime import atomic_io
original, calls = {call}, 0
def dying(*args, **kwargs):
    global calls
    calls += 1
    if calls == {kill_at}:
        os.kill(os.getpid(), signal.SIGKILL)
    return original(*args, **kwargs)
{call} = dying
atomic_io.write_json(Path({str(path)!r}), {{"n": {kill_at}}})
"""
        exit_codes.append(subprocess.run([sys.executable, "-c", code], cwd=ROOT, env={**os.environ}).returncode)
        assert atomic_io.read_json(path)["n"] in range(kill_at + 1)
        atomic_io.remove_temp_files(tmp_path)
        assert [p.name for p in tmp_path.iterdir()] == ["status.json"]
    assert exit_codes[-1] == 0 and (exit_codes[0] == -signal.SIGKILL or call != "os.fsync")


@needs_linux
def test_file_group_is_replaced_completely_or_not_at_all(tmp_path: Path) -> None:
    page, figure = tmp_path / "page", tmp_path / "figures" / "one"
    atomic_io.atomic_write_files({figure: b"1", page: b"2"})
    assert (figure.read_bytes(), page.read_bytes()) == (b"1", b"2")
    atomic_io.get_temp_path(page).symlink_to("/dev/full")
    with pytest.raises(OSError, match="No space left"):
        atomic_io.atomic_write_files({figure: b"3", tmp_path / "more" / "two": b"4", page: b"5"})
    assert (figure.read_bytes(), page.read_bytes()) == (b"1", b"2")
    assert {path.name for path in tmp_path.rglob("*")} == {"page", "figures", "one"}


def test_append_truncates_an_incomplete_last_line(tmp_path: Path) -> None:
    path = tmp_path / "lineage.jsonl"
    path.write_bytes(b'{"n": 1}\n{"n": 2')
    atomic_io.append_json_line(path, {"n": 3})
    assert [json.loads(line) for line in path.read_text().splitlines()] == [{"n": 1}, {"n": 3}]


@needs_linux
def test_write_error_reports_path_and_free_space(tmp_path: Path) -> None:
    with pytest.raises(TrainingError, match=r"none/a\.json .*written.*\(No such file or directory\)$"):
        atomic_io.write_json(tmp_path / "none" / "a.json", {})
    (tmp_path / ".b.json.partial").symlink_to("/dev/full")
    with pytest.raises(TrainingError, match=r"No space left on device.* 3 bytes.* free"):
        atomic_io.write_json(tmp_path / "b.json", {})
    assert list(tmp_path.iterdir()) == []


def test_nan_and_invalid_json_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ValueError):
        atomic_io.write_json(tmp_path / "a.json", {"loss": float("nan")})
    (tmp_path / "a.json").write_text("{")
    with pytest.raises(CheckpointError, match=r"a\.json .*valid JSON"):
        atomic_io.read_json(tmp_path / "a.json")


def run_user_code(line: str, **variables: object) -> None:
    """Run a statement as line 2 of the user's file probe.py."""
    exec(compile(f"\n{line}", "/project/probe.py", "exec"), variables)


@pytest.mark.parametrize("line", ["open(folder, 'w')", "folder.write_text('')"])
def test_file_error_in_user_code_gives_their_line(line: str, tmp_path: Path) -> None:
    with pytest.raises(TrainingError, match=r"\(probe\.py, line 2\)") as caught, atomic_io.explain_disk_errors():
        run_user_code(line, folder=tmp_path)
    advice = str(caught.value).removeprefix(str(tmp_path))
    assert "disk" not in advice and "permissions" not in advice

    with pytest.raises(ConfigError, match=r"\(probe\.py, line 2\)"), translate_user_errors("probe", "the constructor"):
        run_user_code(line, folder=tmp_path)


def test_file_error_in_this_package_does_not_blame_its_caller(tmp_path: Path) -> None:
    with pytest.raises(TrainingError, match="choose another path") as caught, atomic_io.explain_disk_errors():
        run_user_code("read_bytes(folder)", read_bytes=read_bytes, folder=tmp_path)
    assert "probe.py" not in str(caught.value)


@pytest.mark.parametrize(("number", "hint"), [(errno.EIO, "check its disk"), (errno.ENOSPC, "free some space")])
def test_disk_failure_in_user_code_keeps_its_hint(number: int, hint: str) -> None:
    with pytest.raises(TrainingError, match=rf"{hint}.*\(probe\.py, line 2\)"), atomic_io.explain_disk_errors():
        run_user_code("raise error", error=OSError(number, os.strerror(number)))


def test_http_error_is_not_a_disk_error() -> None:
    with pytest.raises(HTTPError), atomic_io.explain_disk_errors():
        run_user_code("raise HTTPError('https://example.invalid', 404, 'Not Found', {}, None)", HTTPError=HTTPError)
