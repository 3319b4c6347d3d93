"""After a kill during a save or a full disk, the latest complete checkpoint always loads."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from llama_c4.config.errors import TrainingError
from llama_c4.runtime.atomic_io import write_json
from tests.tiers import release_after_first_case

from .killed_saver import build
from .parts import MiniRun, Weights, list_files, training

SAVER = Path(__file__).with_name("killed_saver.py")
SAVE_UNTIL_KILLED = """
import os, posix
from tests.storage.checkpoint.killed_saver import main
os.fsync = posix.fsync  # the fork server skips it, but kills should also hit this part of a save
main()
"""


@release_after_first_case
@pytest.mark.slow
@pytest.mark.parametrize(("policy", "rounds"), [("rescue", 24), ("export", 8)])
def test_latest_complete_checkpoint_loads_after_a_kill_at_any_time(
    tmp_path: Path, warm_python: Path, policy: str, rounds: int
) -> None:
    seed = int.from_bytes(os.urandom(4), "big")
    command = [warm_python, "-c", SAVE_UNTIL_KILLED, str(tmp_path / "run"), policy, str(rounds), str(seed)]
    done = subprocess.run(
        command, capture_output=True, text=True, env={**os.environ, "PYTHONPATH": str(SAVER.parents[3])}
    )
    outcomes = [json.loads(line) for line in done.stdout.splitlines()]
    assert done.returncode == 0 and len(outcomes) >= rounds, done.stderr
    reached = 0
    for outcome in outcomes:
        # Confirmed saves are on disk and unconfirmed saves may be, but no checkpoint is partial.
        assert outcome["update"] >= max(outcome["confirmed"], reached), (seed, outcome)
        assert outcome["loaded"] == (outcome["update"] > 0) and outcome["is_whole"], (seed, outcome)
        assert outcome["side_files_after_claim"] == 0 and len(outcome["torn"]) <= 1, (seed, outcome)
        reached = outcome["update"]
    assert sum(bool(outcome["torn"]) for outcome in outcomes) >= rounds // 4, "the kills missed the saves"


SAVE_UNTIL_STOPPED = """
import sys
from pathlib import Path
import torch
from llama_c4.runtime.stop_signals import StopRequest
from llama_c4.training_plan import Update
from tests.storage.checkpoint.killed_saver import NUM_ELEMENTS, build
store, _, weights, progress = build(Path(sys.argv[1]), "rescue")
with StopRequest() as stop:
    while not stop.requested:
        progress.finish(Update(progress.update, progress.sequences, 1, 1, ends_epoch=False, context_length=1))
        weights.values = torch.full((NUM_ELEMENTS,), float(progress.update))
        store.save_recovery(progress)
        print(progress.update, flush=True)
    store.save_recovery(progress)
raise SystemExit(stop.exit_code)
"""


@pytest.mark.slow
def test_second_signal_during_shutdown_is_ignored(tmp_path: Path) -> None:
    command = [sys.executable, "-c", SAVE_UNTIL_STOPPED, str(tmp_path)]
    saver = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=SAVER.parents[3])
    assert saver.stdout is not None and saver.stdout.readline() == "1\n"
    for _ in range(2):
        saver.send_signal(signal.SIGTERM)
        time.sleep(0.05)
    last = int(["1", *saver.stdout.read().split()][-1])
    assert saver.wait() == 75 and not list(tmp_path.rglob(".*.partial"))
    _, loader, weights, progress = build(tmp_path, "rescue")
    assert loader.load_latest() and progress.update == last and (weights.values == float(last)).all()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 3 MiB."""
    mount_point = tmp_path / "disk"
    mount_point.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", str(mount_point)],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        pytest.skip(f"mounting a small tmpfs is not permitted here: {done.stderr.strip()}")
    yield mount_point
    subprocess.run(["umount", str(mount_point)], check=True)


def fill(run: MiniRun, numbers: int) -> None:
    run.weights.tensors = Weights(1.0, size=numbers).tensors


@pytest.mark.parametrize("what", ["rescue", "due", "final", "export"])
def test_full_disk_is_reported_and_keeps_the_older_checkpoint(small_disk: Path, what: str) -> None:
    policy = training(checkpoint_policy="interval", checkpoint_every_epochs=1)
    run = MiniRun(small_disk / "run", training=policy)
    run.train_to(4)
    older = run.store.save_recovery(run.progress)
    fill(run, 1_000_000)
    with pytest.raises(TrainingError) as caught:
        save_next(run, what)
    text, needed = str(caught.value), "7.6" if what == "export" else "3.8"  # epoch checkpoints hold two copies
    assert re.search(rf"No space left on device.* {needed} MiB needed.* 3\.0 MiB free", text)
    assert f"{older} (update 4)" in text and "free some space" in text
    assert list_files(run.dir) == {str(older.relative_to(run.dir))}
    resumed = MiniRun(small_disk / "run", training=policy)
    assert resumed.loader.load_latest() and resumed.value == 4.0


def save_next(run: MiniRun, what: str) -> None:
    run.progress.update, run.progress.sequences = 5, 5
    if what == "rescue":
        run.store.save_recovery(run.progress)
    elif what == "due":
        run.store.save_recovery_async(run.progress)
        while True:  # poll, as the training loop does, until the failed write raises
            run.store.save_recovery_if_due(run.progress)
    elif what == "final":
        run.store.save_final(run.progress)
    else:
        from llama_c4.training_plan import Update

        run.store.save_if_due(run.progress, Update(4, 4, 1, epoch=1, ends_epoch=True, context_length=50))


def test_full_disk_reports_that_no_older_checkpoint_exists(small_disk: Path) -> None:
    run = MiniRun(small_disk / "run")
    fill(run, 1_000_000)
    with pytest.raises(TrainingError, match=r"No space left on device.*no older checkpoint"):
        run.store.save_recovery(run.progress)
    assert list_files(run.dir) == set()


def test_saving_succeeds_after_space_is_freed(small_disk: Path) -> None:
    ballast = small_disk / "ballast"
    ballast.write_bytes(bytes(2_900_000))
    run = MiniRun(small_disk / "run")
    fill(run, 100_000)
    with pytest.raises(TrainingError):
        run.store.save_recovery(run.progress)
    ballast.unlink()
    run.store.save_recovery(run.progress)
    resumed = MiniRun(small_disk / "run")
    assert resumed.loader.load_latest() and torch.equal(resumed.weights.tensors["w"], torch.ones(100_000))


def test_json_file_is_unchanged_by_a_write_to_a_full_disk(small_disk: Path) -> None:
    write_json(small_disk / "best.json", {"loss": 3.0})
    (small_disk / "ballast").write_bytes(bytes(3 * 2**20 - 8192))
    with pytest.raises(TrainingError, match=r"best\.json .*No space left on device"):
        write_json(small_disk / "best.json", {"loss": 2.0, "padding": "x" * 20_000})
    assert json.loads((small_disk / "best.json").read_text()) == {"loss": 3.0}
    assert list_files(small_disk) == {"best.json", "ballast"}
