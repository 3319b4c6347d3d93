"""Claiming a run folder: one process and one recipe per folder, and no data loss."""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.storage.checkpoint.run_folder import RunFolder, check_usable, read_status

CONFIG = "optim:\n  lr: 0.001\n"


def claim(path: Path) -> RunFolder:
    return RunFolder.claim(path, config_yaml=CONFIG)


def names(path: Path) -> set[str]:
    return {entry.name for entry in path.iterdir()}


def test_new_folder_is_created_with_config_and_status(tmp_path: Path) -> None:
    with claim(tmp_path / "outputs" / "demo") as folder:
        assert folder.is_new
        assert names(folder.path) == {".lock", "config.yaml", "status.json"}
        assert (folder.path / "config.yaml").read_text() == CONFIG
        status = read_status(folder.path)
    assert (status["state"], status["pid"], status["run_id"]) == ("starting", os.getpid(), folder.run_id)


def test_run_id_is_stable_across_attempts(tmp_path: Path) -> None:
    ids = []
    for name in ("a", "a", "b"):
        with claim(tmp_path / name) as folder:
            ids.append(folder.run_id)
    assert ids[0] == ids[1] != ids[2] and len(ids[0]) == 12


# --- one process ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_second_claim_is_rejected_and_names_the_holder(tmp_path: Path) -> None:
    with (
        claim(tmp_path / "demo"),
        pytest.raises(CheckpointError, match=f"demo .*in use.* {os.getpid()} .*since 20"),
    ):
        claim(tmp_path / "demo")
    claim(tmp_path / "demo").release()


HOLD = """
import os, sys, time
from pathlib import Path
from llama_c4.storage.checkpoint.run_folder import RunFolder
folder = RunFolder.claim(Path(sys.argv[1]), config_yaml={config!r})
if sys.argv[2] == "fork" and os.fork() == 0:
    time.sleep(60)
print(os.getpid(), flush=True)
time.sleep(60)
"""


@pytest.mark.slow
@pytest.mark.parametrize("child", ["none", "fork"])
def test_killed_process_releases_the_lock_even_if_a_child_survives(tmp_path: Path, child: str) -> None:
    command = [sys.executable, "-c", HOLD.format(config=CONFIG), str(tmp_path / "demo"), child]
    holder = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0)
    try:
        assert holder.stdout is not None and holder.stdout.readline().strip() == str(holder.pid)
        with pytest.raises(CheckpointError, match=f"in use.* {holder.pid}"):
            claim(tmp_path / "demo")
        holder.kill()
        holder.wait()
        claim(tmp_path / "demo").release()
    finally:
        os.killpg(holder.pid, 9) if child == "fork" else holder.kill()
        holder.wait()


@pytest.mark.slow
def test_only_one_of_two_concurrent_claims_succeeds(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLD.format(config=CONFIG), str(tmp_path / "demo"), "none"]
    processes = [subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) for _ in range(2)]
    while all(process.poll() is None for process in processes):
        time.sleep(0.02)
    winner, loser = sorted(processes, key=lambda process: process.poll() is not None)
    assert loser.returncode == 1 and loser.stderr is not None and winner.stdout is not None
    assert re.search(f"in use.* {winner.pid}", loser.stderr.read())
    assert winner.stdout.readline().strip() == str(winner.pid)
    winner.kill()
    winner.wait()


@pytest.mark.slow
def test_lock_probe_does_not_make_a_claim_fail(tmp_path: Path) -> None:
    claim(tmp_path / "demo").release()
    reader = subprocess.Popen([sys.executable, "-c", PROBE_LOCK, str(tmp_path / "demo/.lock")], stdout=subprocess.PIPE)
    assert reader.stdout is not None
    reader.stdout.readline()
    claim(tmp_path / "demo").release()
    reader.wait()


PROBE_LOCK = """
import fcntl, sys, time
with open(sys.argv[1]) as lock:
    fcntl.flock(lock, fcntl.LOCK_SH)
    print("asking", flush=True)
    time.sleep(0.2)
"""


# --- existing paths ---------------------------------------------------------------------------------------------------


def test_file_at_the_folder_path_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "demo").write_text("notes")
    with pytest.raises(CheckpointError, match=r"demo .*a file.* run\.name"):
        claim(tmp_path / "demo")
    with pytest.raises(CheckpointError, match=r"/demo .*a file.* run\.output_dir"):
        check_usable(tmp_path / "demo" / "runs" / "micro")


@pytest.mark.parametrize(
    "content",
    [
        {"thesis.tex": "x"},
        {"config.yaml": "a: 1"},
        {".lock": "other program", "b": ""},
        {".lock": '{"pid": 7}', "metrics.jsonl": "{}"},
        {".lock": "", "resolved.yaml": "a: 1", "status.json": '{"status": "complete"}', "run.log": "x"},
        {".lock": "", "status.json": '{"status": "complete"}'},
        {".lock": "", ".results.partial": "x"},
    ],
)
def test_foreign_folder_is_rejected_and_unchanged(tmp_path: Path, content: dict[str, str]) -> None:
    (tmp_path / "demo").mkdir()
    for name, text in content.items():
        (tmp_path / "demo" / name).write_text(text)
    with pytest.raises(CheckpointError, match="not a run"):
        claim(tmp_path / "demo")
    assert {path.name: path.read_text() for path in (tmp_path / "demo").iterdir()} == content


def test_empty_folder_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "demo").mkdir()
    with claim(tmp_path / "demo") as folder:
        assert folder.is_new


@pytest.mark.parametrize(
    "left", [[], [".lock"], [".lock", "status.json"], [".lock", "status.json", ".config.yaml.partial"]]
)
def test_interrupted_claim_is_restarted(tmp_path: Path, left: list[str]) -> None:
    (tmp_path / "demo").mkdir()
    for name in left:
        (tmp_path / "demo" / name).write_text("")
    with claim(tmp_path / "demo") as folder:
        assert folder.is_new and names(folder.path) == {".lock", "config.yaml", "status.json"}


@pytest.mark.parametrize("lock", [b"", bytes(60)])
def test_claim_is_restarted_after_a_crash_has_erased_its_lock(tmp_path: Path, lock: bytes) -> None:
    claim(tmp_path / "demo").release()
    (tmp_path / "demo/config.yaml").rename(tmp_path / "demo/.config.yaml.partial")
    (tmp_path / "demo/.lock").write_bytes(lock)
    (tmp_path / "demo/train.log").write_text("written by a Hydra application")
    with claim(tmp_path / "demo") as folder:
        assert folder.is_new


def test_only_leftover_temporary_files_are_removed(tmp_path: Path) -> None:
    claim(tmp_path / "demo").release()
    kept = ["final.pt", "rescue/update-1-sequence-1.pt", "checkpoints/epoch-0001/state.pt", "notes.partial", ".hidden"]
    left = [".final.pt.partial", "rescue/.x.pt.partial", "checkpoints/.epoch-0002.partial/state.pt"]
    for name in kept + left:
        (tmp_path / "demo" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "demo" / name).write_text("x")
    claim(tmp_path / "demo").release()
    assert all((tmp_path / "demo" / name).exists() for name in kept)
    assert not list((tmp_path / "demo").rglob(".*.partial"))


# --- written files ----------------------------------------------------------------------------------------------------


def record_start(folder: RunFolder, **changes: Any) -> None:
    fields = {"config_yaml": CONFIG, "code_version": "0.1.0", "total_targets": 1000, "resumed_from": None}
    folder.record_start(**(fields | {"update": 0, "sequences": 0} | changes))


def lineage(folder: RunFolder) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder.path / "lineage.jsonl").read_text().splitlines()]


def test_lineage_has_one_line_per_attempt(tmp_path: Path) -> None:
    with claim(tmp_path / "demo") as folder:
        record_start(folder)
        record_start(
            folder,
            resumed_from=folder.path / "rescue" / "x.pt",
            update=7,
            sequences=71,
            machine_changes=("runtime.threads: 2 → 8",),
        )
    first, second = lineage(folder)
    assert (first["resumed_from"], first["update"], first["pid"]) == (None, 0, os.getpid())
    assert (second["resumed_from"], second["sequences"]) == ("rescue/x.pt", 71)
    assert second["machine_changes"] == ["runtime.threads: 2 → 8"] and second["extended"] is False


def test_new_attempt_replaces_the_config_and_keeps_the_old_result(tmp_path: Path) -> None:
    with claim(tmp_path / "demo") as folder:
        folder.write_result({"loss": 3.0})
    with RunFolder.claim(tmp_path / "demo", config_yaml="a: 2\n") as folder:
        assert not folder.is_new and (folder.path / "config.yaml").read_text() == CONFIG
        record_start(folder, config_yaml="a: 2\n", is_extended=True)
        assert (folder.path / "config.yaml").read_text() == "a: 2\n" and not (folder.path / "result.json").exists()
        assert json.loads((folder.path / "result.json.old-1").read_text()) == {"loss": 3.0}


def test_incomplete_lineage_line_is_truncated(tmp_path: Path) -> None:
    with claim(tmp_path / "demo") as folder:
        record_start(folder)
        with (folder.path / "lineage.jsonl").open("a") as file:
            file.write('{"time": "2026-')
        record_start(folder, update=5)
    assert [line["update"] for line in lineage(folder)] == [0, 5]


def test_status_is_written_at_each_change_and_not_at_each_call(tmp_path: Path) -> None:
    with claim(tmp_path / "demo") as folder:
        for update in range(100):
            folder.write_status("training", update=update, targets=update, total_targets=100)
        assert read_status(folder.path)["update"] == 0
        folder.write_status("evaluating", update=99, targets=99, total_targets=100)
        assert (read_status(folder.path)["state"], read_status(folder.path)["update"]) == ("evaluating", 99)


@pytest.mark.slow
def test_concurrent_reader_always_sees_a_complete_status(tmp_path: Path) -> None:
    states = ["training", "evaluating"]
    with claim(tmp_path / "demo") as folder:
        folder.write_status("training", update=0, targets=0, total_targets=1)
        reader = subprocess.Popen([sys.executable, "-c", READ, str(folder.path / "status.json")])
        while reader.poll() is None:
            states.reverse()
            folder.write_status(states[0], update=1, targets=1, total_targets=1, message="x" * 5000)  # type: ignore[arg-type]
    assert reader.returncode == 0


READ = """
import json, sys
for _ in range(2000):
    json.load(open(sys.argv[1]))
"""


def test_json_files_are_strict(tmp_path: Path) -> None:
    with claim(tmp_path / "demo") as folder:
        folder.write_result({"loss": None, "loss_nonfinite": "nan"})
        with pytest.raises(ValueError, match="JSON compliant"):
            folder.write_result({"loss": float("nan")})
        assert json.loads((folder.path / "result.json").read_text()) == {"loss": None, "loss_nonfinite": "nan"}
        assert not list(folder.path.glob(".*.partial"))


def test_best_json_is_removed_when_there_is_no_best(tmp_path: Path) -> None:
    with claim(tmp_path / "demo") as folder:
        folder.write_best({"loss": 3.1, "update": 40})
        assert json.loads((folder.path / "best.json").read_text())["loss"] == 3.1
        folder.write_best(None)
        assert not (folder.path / "best.json").exists()


def test_status_write_error_is_ignored_for_a_failed_run(tmp_path: Path) -> None:
    with claim(tmp_path / "demo") as folder:
        (folder.path / ".status.json.partial").mkdir()  # opening it for writing fails, for root too
        with pytest.raises(TrainingError, match=r"status\.json cannot be written"):
            folder.write_status("evaluating", update=1, targets=1, total_targets=1)
        folder.write_status("failed", update=1, targets=1, total_targets=1)


@pytest.mark.parametrize("text", ["{", "[]", '{"state": "finished"}'])
def test_edited_status_is_rejected_with_its_path(tmp_path: Path, text: str) -> None:
    claim(tmp_path / "demo").release()
    (tmp_path / "demo/status.json").write_text(text)
    with pytest.raises(CheckpointError, match=r"demo/status\.json"):
        claim(tmp_path / "demo")
    (tmp_path / "demo/status.json").write_text('{"state": "training", "run_id": "0"}')
    claim(tmp_path / "demo").release()


@pytest.mark.parametrize(("sync_seconds", "num_writes"), [(0.001, 500), (0.5, 5)])
def test_status_writes_take_at_most_half_a_percent_of_the_time(tmp_path, monkeypatch, sync_seconds, num_writes):
    clock = SimpleNamespace(seconds=0.0, waited=0.0)

    def sync(descriptor):
        clock.seconds += sync_seconds
        clock.waited += sync_seconds

    monkeypatch.setattr("llama_c4.storage.checkpoint.run_folder.time", SimpleNamespace(monotonic=lambda: clock.seconds))
    with claim(tmp_path / "demo") as folder:
        monkeypatch.setattr(os, "fsync", sync)
        for update in range(1000):
            folder.write_status("training", update=update, targets=0, total_targets=None)
            clock.seconds += 1.0
        assert clock.waited == pytest.approx(2 * sync_seconds * num_writes)  # the file and its folder
        assert clock.waited <= 0.005 * clock.seconds

        folder.write_status("finished", update=1000, targets=0, total_targets=None)
        assert read_status(folder.path)["state"] == "finished"


@pytest.mark.parametrize("content", [b"", b"\0" * 200], ids=["empty", "zeros"])
def test_status_that_a_crash_has_emptied_before_training_is_accepted(tmp_path, content):
    claim(tmp_path / "demo").release()
    (tmp_path / "demo/status.json").write_bytes(content)
    with claim(tmp_path / "demo") as folder:
        assert not folder.is_new
        assert len(folder.run_id) == 12
