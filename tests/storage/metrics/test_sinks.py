"""metrics.jsonl has only complete lines, and resuming never duplicates rows."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.storage.metrics.sinks import JsonlSink, StatusDisplay
from tests.checkout import ROOT


def rows(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A file of three records."""
    sink = JsonlSink(tmp_path / "metrics.jsonl")
    for update in (20, 40, 60):
        sink.write({"kind": "train", "update": update})
    sink.close(0)
    return sink.path


def test_a_record_can_be_read_as_soon_as_it_is_written(tmp_path: Path) -> None:
    sink = JsonlSink(tmp_path / "metrics.jsonl")
    for update in range(3):
        sink.write({"kind": "train", "update": update, "loss": float("nan")})
        assert rows(sink.path)[-1] == {"kind": "train", "update": update, "loss": None, "loss_nonfinite": "nan"}


@pytest.mark.parametrize("tail", [b'{"kind": "tr', b"\0\0\0\0", b"{", b'{"kind": "train"}'])
def test_partial_last_line_is_removed(path: Path, tail: bytes) -> None:
    whole = path.read_bytes()
    path.write_bytes(whole + tail)
    sink = JsonlSink(path)
    assert sink.rows == 3 and path.read_bytes() == whole
    sink.write({"kind": "train", "update": 80})
    assert [row["update"] for row in rows(path)] == [20, 40, 60, 80]


@pytest.mark.parametrize("line", [b"not json\n", b"\n", b'{"loss": NaN}\n', b"[]\n", b"\0\0\n"])
@pytest.mark.parametrize("index", [0, 2, 3])
def test_corrupt_line_is_reported_and_the_file_is_unchanged(path: Path, line: bytes, index: int) -> None:
    lines = path.read_bytes().splitlines(keepends=True)
    lines.insert(index, line)
    path.write_bytes(b"".join(lines))
    with pytest.raises(CheckpointError, match=rf"metrics\.jsonl, line {index + 1}: "):
        JsonlSink(path)
    assert path.read_bytes() == b"".join(lines)


@pytest.mark.parametrize("kept", [0, 1, 3, 4])
def test_rewind_removes_rows_after_the_checkpoint(path: Path, kept: int) -> None:
    sink = JsonlSink(path)
    sink.rewind(kept)
    sink.write({"kind": "train", "update": 100})
    assert [row["update"] for row in rows(path)] == [*[20, 40, 60][:kept], 100]


def test_sync_detects_a_removed_or_replaced_file(path: Path) -> None:
    for lose in (path.unlink, lambda: path.with_name("edited").replace(path)):
        sink = JsonlSink(path)
        sink.sync()
        path.with_name("edited").write_bytes(path.read_bytes())
        lose()
        sink.write({"kind": "train", "update": 80})
        with pytest.raises(TrainingError, match="removed or replaced"):
            sink.sync()


WRITER = """
import sys
from pathlib import Path
from llama_c4.storage.metrics.sinks import JsonlSink
sink = JsonlSink(Path(sys.argv[1]))
for update in range(10**9):
    sink.write({"kind": "train", "update": update, "padding": "x" * 3000})
    if update == 50:
        print("going", flush=True)
"""


@pytest.mark.slow
def test_killed_writer_leaves_complete_rows_in_order(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-c", WRITER, str(path)]
    writer = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)
    assert writer.stdout is not None and writer.stdout.readline()
    writer.send_signal(signal.SIGKILL)
    writer.wait()
    sink = JsonlSink(path)
    assert [row["update"] for row in rows(path)] == list(range(sink.rows)) and sink.rows > 50


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 64 KiB."""
    mount_point = tmp_path / "disk"
    mount_point.mkdir()
    result = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(mount_point)],
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        pytest.skip(f"mounting a small tmpfs is not permitted here: {result.stderr.strip()}")
    yield mount_point
    subprocess.run(["umount", str(mount_point)], check=True)


def test_full_disk_raises_and_leaves_no_partial_line(small_disk: Path) -> None:
    sink = JsonlSink(small_disk / "metrics.jsonl")
    written = 0
    with pytest.raises(TrainingError, match=r"metrics\.jsonl .*No space left on device.*\b3"):
        for written in range(100):
            sink.write({"kind": "train", "update": written, "padding": "x" * 3000})
    assert [row["update"] for row in rows(sink.path)] == list(range(written)) and written > 10
    sink.close(1)


def test_the_status_follows_phases_and_updates() -> None:
    seen: list[Any] = []
    display = StatusDisplay(lambda *status: seen.append(status))
    display.phase("startup")
    display.phase("training")
    display.advance(1, 64)
    for name in ("saving", "training", "evaluation", "training"):
        display.phase(name)
    assert seen == [("training", 0, 0), ("training", 1, 64), ("evaluating", 1, 64), ("training", 1, 64)]
