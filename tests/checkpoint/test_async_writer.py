"""Rolling states are written while training goes on: what it does meanwhile is not in them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from threading import Event
from typing import Any

import pytest
import torch

from llama_c4.checkpoint import async_writer
from llama_c4.checkpoint import store as store_module
from llama_c4.checkpoint.format import read_state
from llama_c4.config.errors import TrainingError

from .parts import MiniRun, files_of


@pytest.fixture
def slow_disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Event]:
    """States are written once the event is set."""
    event, write = Event(), store_module.write_state

    def write_later(*args: Any, **settings: Any) -> int:
        assert event.wait(60)
        return write(*args, **settings)

    monkeypatch.setattr(store_module, "write_state", write_later)
    yield event
    event.set()


def name_at(update: int) -> str:
    return f"rescue/update-{update:08d}-sequence-{update:012d}.pt"


def test_weights_that_change_while_a_state_is_written_are_not_in_it(tmp_path: Path, slow_disk: Event) -> None:
    run = MiniRun(tmp_path / "run")
    run.train_to(3)
    run.weights.tensors["matrix"] = torch.arange(12.0).view(3, 4)[:, 1:]  # a view, and not contiguous
    run.store.begin_rescue(run.progress)
    for tensor in run.weights.tensors.values():
        tensor.fill_(77)
    run.progress.advance(1)
    assert files_of(run.dir) == set()
    slow_disk.set()
    run.store.settle()
    state = read_state(run.dir / name_at(3))
    assert state.parts["engine"]["w"].tolist() == [3.0] * 8 and state.parts["engine"]["step"] == 3
    assert state.parts["engine"]["matrix"].tolist() == [[1, 2, 3], [5, 6, 7], [9, 10, 11]]
    assert state.parts["progress"]["update"] == state.progress["update"] == 3 and state.progress["sequences"] == 3


def test_memory_of_the_copy_is_used_again_and_follows_a_state_that_changes_its_shape(tmp_path: Path) -> None:
    run, copies = MiniRun(tmp_path / "run"), []
    for update, extra in ((1, {}), (2, {"gradient": torch.ones(5)}), (3, {})):
        run.train_to(update)
        run.weights.tensors |= extra
        run.store.begin_rescue(run.progress)
        run.store.settle()
        copies.append({tensor.data_ptr() for own in run.store._background._copies._kept.values() for tensor in own})
        found = read_state(run.dir / name_at(update)).parts["engine"]
        assert found["w"].tolist() == [update] * 8 and found.keys() == run.weights.tensors.keys()
    assert copies[0] < copies[1] and copies[2] == copies[0]


@pytest.mark.parametrize(("end", "own"), [("rescue", name_at(4)), ("save_final", "final.pt")])
def test_a_run_that_ends_waits_for_the_state_that_is_being_written(
    tmp_path: Path, slow_disk: Event, end: str, own: str
) -> None:
    run = MiniRun(tmp_path / "run")
    run.train_to(3)
    run.store.begin_rescue(run.progress)
    run.train_to(4)
    slow_disk.set()
    getattr(run.store, end)(run.progress)
    assert files_of(run.dir) == {name_at(3), own}


def test_a_state_that_could_not_be_written_is_told_by_a_run_that_fails_for_another_reason(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    (run.dir / "rescue").write_text("in the way")
    run.store.begin_rescue(run.progress)
    run.store.close()
    assert "cannot be written" in run.messages[-1] and "there is no older state" in run.messages[-1]
    run.store.begin_rescue(run.progress)
    with pytest.raises(TrainingError, match="cannot be written"):
        run.store.rescue(run.progress)


@pytest.mark.parametrize(("end", "own"), [("rescue", name_at(4)), ("save_final", "final.pt")])
def test_a_run_that_ends_is_saved_though_the_state_before_could_not_be(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str, own: str
) -> None:
    write, failures = store_module.write_state, iter([TrainingError("the disk is full")])

    def write_but_once(*args: Any, **settings: Any) -> int:
        for error in failures:
            raise error
        return write(*args, **settings)

    monkeypatch.setattr(store_module, "write_state", write_but_once)
    run = MiniRun(tmp_path / "run")
    run.store.begin_rescue(run.progress)
    run.train_to(4)
    getattr(run.store, end)(run.progress)
    assert files_of(run.dir) == {own} and "the disk is full" in run.messages[-1]


def test_without_memory_for_a_copy_states_are_written_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(async_writer, "free_memory_bytes", lambda: 79)  # a copy takes 40 bytes
    run = MiniRun(tmp_path / "run")
    for update in (1, 2):
        run.train_to(update)
        run.store.begin_rescue(run.progress)
        assert name_at(update) in files_of(run.dir)
    assert len(run.messages) == 1 and "too little memory" in run.messages[0]


@pytest.mark.cuda
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_the_copy_of_a_gpu_is_complete_before_the_weights_change(tmp_path: Path) -> None:
    run = MiniRun(tmp_path / "run")
    weights = run.weights.tensors["w"] = torch.full((50_000_000,), 1.0, device="cuda")
    run.store.begin_rescue(run.progress)
    weights.fill_(2.0)
    run.store.settle()
    assert (read_state(run.dir / name_at(0)).parts["engine"]["w"] == 1).all()
