"""A failure names its machine once, on the first line, and the name can be removed again."""

import socket

import pytest

from llama_c4.config.errors import ConfigError, DivergedError, TrainingError
from llama_c4.runtime.distributed.watchdog import Failure
from llama_c4.runtime.machine_names import name_machine, name_machine_in_errors, remove_machine
from llama_c4.runtime.outcome import JobOutcome


@pytest.fixture(autouse=True)
def _node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "node7")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("ECC error\nmore", "ECC error [on node7, GPU 2,3]\nmore"),
        ("ECC error [rank 1 on node8]", "ECC error [rank 1 on node8] [GPU 2,3]"),
        ("CUDA does not start on node7", "CUDA does not start on node7 [GPU 2,3]"),
    ],
)
def test_the_machine_is_named_once(message: str, expected: str) -> None:
    assert name_machine(message, "node7", "2,3") == expected
    assert name_machine(expected, "node7", "2,3") == expected
    assert remove_machine(expected) == remove_machine(message)


@pytest.mark.parametrize("error", [RuntimeError("a"), TrainingError("a"), ConfigError("a"), SystemExit(3)])
def test_a_failed_job_names_its_node_and_only_a_local_job_its_gpus(
    error: BaseException, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert JobOutcome.from_error(error).reason.endswith(" [on node7]")
    monkeypatch.setenv("LLAMA_C4_JOB_GPUS", "0")
    assert JobOutcome.from_error(error).reason.endswith(" [on node7, GPU 2,3]")


def test_a_divergence_names_no_machine() -> None:
    assert JobOutcome.from_error(DivergedError("loss is nan")).reason == "loss is nan"


def test_another_ranks_failure_names_only_that_ranks_node(monkeypatch: pytest.MonkeyPatch) -> None:
    failure = Failure.from_error(RuntimeError("ECC error\nmore"), rank=1)
    monkeypatch.setattr(socket, "gethostname", lambda: "node0")
    assert JobOutcome.from_error(failure.to_error()).reason == "RuntimeError: ECC error [rank 1 on node7]\nmore"


@pytest.mark.parametrize("error", [RuntimeError("ECC error"), TrainingError("out of memory")])
def test_the_error_of_a_single_run_names_the_node(error: Exception) -> None:
    with pytest.raises(type(error), match=r"\[on node7\]"), name_machine_in_errors():
        raise error
