"""Several processes that train one model: the same numbers, one run folder, and a clear end for all.

Those that a run starts beside it are fresh ones, as are all of torchrun's.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch

from llama_c4.checkpoint.run_folder import read_status
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.run.data_parallel import spawn
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.torchrun_env import variables_of_ranks
from llama_c4.trainer import optimizer_step
from tests.end_to_end.conftest import ROOT, Command, Start, quiet_environment, text_overrides
from tests.end_to_end.runs import final_parts, records
from tests.processes import children, has_ended
from tests.warm_start import Started

pytestmark = pytest.mark.slow


@pytest.fixture
def alone(micro: list[str], tmp_path: Path) -> Path:
    """The run of one process."""
    assert train_main([*micro, "run.name=alone"]) == 0
    return tmp_path / "runs" / "alone"


def assert_same_numbers(run: Path, alone: Path) -> None:
    """Every record and weight but for the order of sums in float32."""
    rows, expected = records(run), records(alone)
    assert len(rows) == len(expected)
    for row, want in zip(rows, expected, strict=True):
        assert row.keys() == want.keys()
        numbers = {key for key, value in want.items() if isinstance(value, float)}
        assert {k: row[k] for k in row.keys() - numbers} == {k: want[k] for k in want.keys() - numbers}
        assert [row[k] for k in numbers] == pytest.approx([want[k] for k in numbers], rel=1e-6)
    own, other = (final_parts(folder)["engine"]["model"] for folder in (run, alone))
    for name, weight in other.items():
        torch.testing.assert_close(own[name], weight, rtol=1e-5, atol=1e-6)


def test_a_run_has_the_same_numbers_with_more_processes_than_micro_steps(
    micro: list[str], alone: Path, tmp_path: Path, train: Command
) -> None:
    """Four processes for the three micro-steps of an update; tests below have two and three."""
    done = train(*micro, "runtime.processes=4")
    assert done.returncode == 0, done.stdout + done.stderr
    assert_same_numbers(tmp_path / "runs" / "micro", alone)


def test_the_first_process_writes_the_samples_when_the_others_have_ended(tmp_path: Path, train: Command) -> None:
    words = text_overrides(tmp_path / "corpus", tmp_path / "cache", tmp_path / "runs")
    assert main(["prepare", *words]) == 0
    done = train(*words, "runtime.processes=2")
    assert done.returncode == 0 and "no samples" not in done.stdout, done.stdout + done.stderr
    assert len(read_json(tmp_path / "runs" / "micro" / "samples.json")["samples"]) == 3


def torchrun(*overrides: str, processes: int = 2) -> subprocess.CompletedProcess[str]:
    """Processes, started by torchrun, to their end."""
    words = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={processes}", "train.py"]
    return subprocess.run([*words, *overrides], cwd=ROOT, env=quiet_environment(), capture_output=True, text=True)


def test_four_processes_of_torchrun_have_every_loss_of_one_over_fifty_updates(micro: list[str], tmp_path: Path) -> None:
    """Ten epochs, each of which ends with a shortened update."""
    fifty = [*micro, "training.total_tokens=5600", "logging.log_every=1"]
    assert train_main([*fifty, "run.name=alone"]) == 0
    done = torchrun(*fifty, processes=4)
    assert done.returncode == 0, done.stdout + done.stderr
    run, alone = tmp_path / "runs" / "micro", tmp_path / "runs" / "alone"
    assert sum(row["kind"] == "train" for row in records(run)) == 50
    assert_same_numbers(run, alone)


def test_what_all_processes_refuse_is_told_once(micro: list[str]) -> None:
    assert torchrun(*micro, "optim.lr=nan").stderr.count("optim.lr=nan is not a finite number") == 1


def test_what_the_first_process_refuses_is_told_by_it_alone(micro: list[str], alone: Path) -> None:
    errors = torchrun(*micro, "run.name=alone", "optim.lr=1e-5").stderr
    assert errors.count("holds a run of another recipe") == 1
    assert "another process of this run has ended" not in errors


@pytest.mark.skipif(torch.cuda.is_available(), reason="asks for a device that is not there")
def test_what_processes_refuse_after_they_have_met_is_told_once(micro: list[str], train: Command) -> None:
    errors = train(*micro, "runtime.processes=2", "runtime.device=cuda").stderr
    assert errors.startswith("runtime.device=cuda, but torch") and errors.count("\n") == 1


def test_a_run_of_several_processes_that_diverges_says_so(micro: list[str], tmp_path: Path, train: Command) -> None:
    errors = train(*micro, "runtime.processes=2", "optim.lr=1e30", "logging.progress=off").stderr
    assert "is not finite" in errors and errors.count("\n") == 1
    assert read_status(tmp_path / "runs" / "micro")["state"] == "diverged"


def other_of(process: Started) -> int:
    """The process that trains along with it."""
    while not (found := children(process.pid)):
        assert process.poll() is None, process.output()
        time.sleep(0.01)
    return found[0]


@pytest.mark.parametrize("whom", ["the other", "the first"])
def test_the_death_of_a_process_ends_the_run_and_another_number_of_processes_goes_on(
    whom: str, micro: list[str], alone: Path, tmp_path: Path, start: Start
) -> None:
    folder = tmp_path / "runs" / "micro"
    process = start(*micro, "runtime.processes=2", "training.rescue.every_minutes=0", pauses_at=folder / "rescue")
    other = other_of(process)
    process.until_paused()
    os.kill(other if whom == "the other" else process.pid, signal.SIGKILL)
    if whom == "the other":
        process.go_on()
        assert process.wait() == 1
        _, errors = process.output()
        assert "another process of this run has ended" in errors and "Traceback" not in errors
    assert process.wait() != 0
    while not has_ended(other):
        time.sleep(0.05)
    assert train_main([*micro, "run.on_finished=skip"]) == 0
    assert_same_numbers(folder, alone)


def test_a_signal_to_the_run_stops_all_between_two_micro_steps(
    micro: list[str], alone: Path, tmp_path: Path, start: Start
) -> None:
    folder = tmp_path / "runs" / "micro"
    process = start(*micro, "runtime.processes=2", "training.rescue.every_minutes=0", pauses_at=folder / "rescue")
    process.until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75, process.output()
    assert start(*micro, "runtime.processes=3").wait() == 0
    assert_same_numbers(folder, alone)


LATE = """
import sys, time
from datetime import timedelta
from torch.distributed import distributed_c10d
from llama_c4.runtime import ranks
joined = ranks.join_ranks()
distributed_c10d._set_pg_timeout(timedelta(seconds=1))
time.sleep(2.0 * joined.is_first)
heard = joined.any(joined.is_first)
joined.close()
sys.exit(not heard)
"""


CUT_SHORT = """
import os, signal
from llama_c4.runtime.compilation import CompilationError
from llama_c4.trainer import step
def loss_of(*_):
    os.kill(os.getpid(), signal.SIGINT)
    raise CompilationError("the compiler was killed")
step.compile_loss = lambda *_, **__: loss_of
"""


def cut_short(patched: pytest.MonkeyPatch) -> None:
    """In this process, until the patches are undone."""
    patched.setattr(optimizer_step, "compile_loss", optimizer_step.compile_loss)
    exec(CUT_SHORT, {})


@pytest.mark.parametrize(("whose", "code"), [("the first", 130), ("the other", 75)])
def test_a_stop_that_ends_the_compiler_of_one_process_loses_and_doubles_nothing(
    whose: str,
    code: int,
    micro: list[str],
    alone: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """The other one finishes its micro-step."""
    run = [*micro, "runtime.processes=2", "logging.progress=off"]
    with monkeypatch.context() as patched:
        if whose == "the first":
            cut_short(patched)
        else:
            patched.setattr(spawn, "ENTRY", CUT_SHORT + spawn.ENTRY)
        assert train_main(run) == code
    assert capfd.readouterr().err == ""
    assert train_main(run) == 0
    assert_same_numbers(tmp_path / "runs" / "micro", alone)


def test_a_stop_that_ends_the_compiler_before_a_full_batch_run_ends_all_as_stopped(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """While the first process makes sure of its gradients, the other one waits for it."""
    whole = ["trainer=full_batch", "data.fixed_tokens=560", "training.batch_tokens=560"]
    whole += ["training.total_updates=null", "training.epoch_updates=null"]
    cut_short(monkeypatch)
    assert train_main([*micro, *whole, "runtime.processes=2", "logging.progress=off"]) == 130
    assert capfd.readouterr().err == ""
    assert read_status(tmp_path / "runs" / "micro")["state"] == "interrupted"


def test_the_others_wait_for_a_first_process_that_measures_for_long() -> None:
    environments = [quiet_environment() | variables for variables in variables_of_ranks(2)]
    processes = [subprocess.Popen([sys.executable, "-c", LATE], cwd=ROOT, env=env) for env in environments]
    assert [process.wait() for process in processes] == [0, 0]
