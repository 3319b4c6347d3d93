"""Bytes sent and waiting time, from an engine's counter to the records of a resumed run or a branch."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from llama_c4.runtime.distributed import communication
from llama_c4.runtime.distributed.communication import Communication, CommunicationCounter
from llama_c4.storage.metrics.window import StepOutcome

from .runs import Clock, MiniLogger, numbered_outcome, validation


def test_counter_reports_each_byte_and_second_once(monkeypatch: pytest.MonkeyPatch) -> None:
    counter, clock = CommunicationCounter(torch.device("cpu")), Clock()
    monkeypatch.setattr(communication.time, "perf_counter", clock)
    for seconds in (2, 3):
        clock.now += 100
        with counter.waiting():
            clock.now += seconds
    counter.bytes_sent += 7
    first, second = counter.finish_update(), counter.finish_update()
    assert (first.bytes_sent, second.bytes_sent) == (7, 0)
    assert (second.pop_wait_seconds(), second.pop_wait_seconds()) == (5, 0)


def communicate(index: int) -> StepOutcome:
    """Build an outcome that sends 10.5 bytes. Its waiting time, one second, is there until it is read."""
    waits = [1.0]
    return replace(numbered_outcome(index), communication=Communication(10.5, lambda: waits.pop() if waits else 0.0))


def totals(run: MiniLogger) -> list[tuple[Any, Any]]:
    return [(record.get("bytes_sent"), record.get("wait_seconds")) for record in run.listener.records]


def save_after_three_updates(path: Path) -> tuple[MiniLogger, dict[str, Any]]:
    run = MiniLogger(path, log_every=2)
    run.train_to(3, outcome_of=communicate)
    return run, run.logger.state_dict()


def test_totals_continue_after_a_resume_even_without_further_communication(tmp_path: Path) -> None:
    first, state = save_after_three_updates(tmp_path / "metrics.jsonl")
    run = MiniLogger(first.path, log_every=2, begin=False)
    run.logger.load_state_dict(state)
    run.logger.begin()
    run.progress = first.progress
    run.train_to(4, outcome_of=communicate)
    run.logger.log_record(validation(4, 3.0))
    run.train_to(6)  # as after resuming in one process
    assert totals(run) == [(42, 3.0), (42, None), (42, 3.0)]


@pytest.mark.parametrize(("has_totals", "expected"), [(True, (42, 1.0)), (False, (None, None))])
def test_branch_continues_known_bytes_but_not_the_time(tmp_path: Path, has_totals: bool, expected: Any) -> None:
    parent, state = save_after_three_updates(tmp_path / "parent.jsonl")
    run = MiniLogger(tmp_path / "branch.jsonl", log_every=2)
    run.logger.continue_window({key: value for key, value in state.items() if has_totals or key != "communication"})
    run.progress = parent.progress
    run.train_to(4, outcome_of=communicate)
    assert totals(run) == [expected]


def test_run_without_communication_has_no_such_fields(tmp_path: Path) -> None:
    run = MiniLogger(tmp_path / "metrics.jsonl")
    run.train_to(5)
    assert totals(run) == [(None, None)]
