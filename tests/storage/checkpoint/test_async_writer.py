"""Asynchronous recovery checkpoints are unaffected by training that continues during the write."""

from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Event
from typing import Any

import pytest
import torch

from llama_c4.config.errors import TrainingError
from llama_c4.storage.checkpoint import store
from llama_c4.storage.checkpoint import store as store_module
from llama_c4.storage.checkpoint.format import read_checkpoint
from llama_c4.storage.checkpoint.store import CheckpointStore
from llama_c4.training_plan import Progress

from .parts import MiniRun, list_files


@pytest.fixture
def slow_disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Event]:
    """Block checkpoint writes until the event is set."""
    event, write = Event(), store_module.write_checkpoint

    def write_later(*args: Any, **settings: Any) -> int:
        assert event.wait(60)
        return write(*args, **settings)

    monkeypatch.setattr(store_module, "write_checkpoint", write_later)
    yield event
    event.set()


def name_at(update: int) -> str:
    return f"rescue/update-{update:08d}-sequence-{update:012d}.pt"


Save = Callable[[CheckpointStore, Progress], object]
blocking_saves = pytest.mark.parametrize(
    ("save", "name"), [(CheckpointStore.save_recovery, name_at(4)), (CheckpointStore.save_final, "final.pt")]
)


def test_changes_during_the_write_are_not_saved(tmp_path: Path, slow_disk: Event) -> None:
    run = MiniRun(tmp_path / "run")
    run.train_to(3)
    run.weights.tensors["matrix"] = torch.arange(12.0).view(3, 4)[:, 1:]  # a view, and not contiguous
    run.store.save_recovery_async(run.progress)
    for tensor in run.weights.tensors.values():
        tensor.fill_(77)
    run.progress.advance(1)
    assert list_files(run.dir) == set()
    slow_disk.set()
    run.store.wait()
    checkpoint = read_checkpoint(run.dir / name_at(3))
    assert checkpoint.parts["engine"]["w"].tolist() == [3.0] * 8 and checkpoint.parts["engine"]["step"] == 3
    assert checkpoint.parts["engine"]["matrix"].tolist() == [[1, 2, 3], [5, 6, 7], [9, 10, 11]]
    assert (
        checkpoint.parts["progress"]["update"] == checkpoint.progress["update"] == 3
        and checkpoint.progress["sequences"] == 3
    )


def test_staging_buffers_are_reused_and_follow_shape_changes(tmp_path: Path) -> None:
    run, copies = MiniRun(tmp_path / "run"), []
    for update, extra in ((1, {}), (2, {"gradient": torch.ones(5)}), (3, {})):
        run.train_to(update)
        run.weights.tensors |= extra
        run.store.save_recovery_async(run.progress)
        run.store.wait()
        buffers = run.store._writer._staging._buffers
        copies.append({tensor.data_ptr() for group in buffers.values() for tensor in group})
        saved = read_checkpoint(run.dir / name_at(update)).parts["engine"]
        assert saved["w"].tolist() == [update] * 8 and saved.keys() == run.weights.tensors.keys()
    assert copies[0] < copies[1] and copies[2] == copies[0]


@blocking_saves
def test_blocking_save_waits_for_the_pending_write(tmp_path: Path, slow_disk: Event, save: Save, name: str) -> None:
    run = MiniRun(tmp_path / "run")
    run.train_to(3)
    run.store.save_recovery_async(run.progress)
    run.train_to(4)
    slow_disk.set()
    save(run.store, run.progress)
    assert list_files(run.dir) == {name_at(3), name}


def test_close_logs_a_failed_write(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    (run.dir / "rescue").write_text("in the way")
    run.store.save_recovery_async(run.progress)
    run.store.close()
    assert "cannot be written" in run.messages[-1] and "no older checkpoint" in run.messages[-1]
    run.store.save_recovery_async(run.progress)
    with pytest.raises(TrainingError, match="cannot be written"):
        run.store.save_recovery(run.progress)


@blocking_saves
def test_blocking_save_succeeds_after_a_failed_async_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, save: Save, name: str
) -> None:
    write, failures = store_module.write_checkpoint, iter([TrainingError("the disk is full")])

    def fail_once(*args: Any, **settings: Any) -> int:
        for error in failures:
            raise error
        return write(*args, **settings)

    monkeypatch.setattr(store_module, "write_checkpoint", fail_once)
    run = MiniRun(tmp_path / "run")
    run.store.save_recovery_async(run.progress)
    run.train_to(4)
    save(run.store, run.progress)
    assert list_files(run.dir) == {name} and "the disk is full" in run.messages[-1]


def test_low_memory_falls_back_to_synchronous_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "read_free_memory", lambda: 79)  # a copy takes 40 bytes
    run = MiniRun(tmp_path / "run")
    for update in (1, 2):
        run.train_to(update)
        run.store.save_recovery_async(run.progress)
        assert name_at(update) in list_files(run.dir)
    assert len(run.messages) == 1 and "memory" in run.messages[0]


@pytest.mark.cuda
def test_gpu_copy_is_complete_before_the_weights_change(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    weights = run.weights.tensors["w"] = torch.full((50_000_000,), 1.0, device="cuda")
    run.store.save_recovery_async(run.progress)
    weights.fill_(2.0)
    run.store.wait()
    assert (read_checkpoint(run.dir / name_at(0)).parts["engine"]["w"] == 1).all()
