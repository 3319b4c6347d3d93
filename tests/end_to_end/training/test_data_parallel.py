"""Data-parallel training matches a single process, writes one run folder and shuts down all ranks cleanly.

torchrun's processes are cold starts, and so are spawned ranks that get a signal from another process.
"""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.run.data_parallel import spawn
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.distributed.supervisor import _is_suspended
from llama_c4.storage.checkpoint.run_folder import read_status
from llama_c4.trainer import single_model
from tests.checkout import ROOT
from tests.command_line import Command, Start, quiet_environment
from tests.end_to_end.runs import final_parts, records
from tests.linux import needs_linux
from tests.micro_run import text_overrides
from tests.processes import children, has_ended
from tests.tiers import release_after_first_case
from tests.warm_start import Started, WarmStart

pytestmark = pytest.mark.slow


@pytest.fixture
def single(micro: list[str], tmp_path: Path) -> Path:
    """The reference run, trained in a single process."""
    assert train_main([*micro, "run.name=single"]) == 0
    return tmp_path / "runs" / "single"


def assert_same_numbers(run: Path, single: Path) -> None:
    """Assert equal records and weights, up to the float32 summation order."""
    rows = [{key: value for key, value in row.items() if key != "bytes_sent"} for row in records(run)]
    expected = records(single)
    assert len(rows) == len(expected)
    for row, expected_row in zip(rows, expected, strict=True):
        assert row.keys() == expected_row.keys()
        numbers = {key for key, value in expected_row.items() if isinstance(value, float)}
        assert {k: row[k] for k in row.keys() - numbers} == {k: expected_row[k] for k in expected_row.keys() - numbers}
        assert [row[k] for k in numbers] == pytest.approx([expected_row[k] for k in numbers], rel=1e-6)
    actual, other = (final_parts(folder)["engine"]["model"] for folder in (run, single))
    for name, weight in other.items():
        torch.testing.assert_close(actual[name], weight, rtol=1e-5, atol=1e-6)


@pytest.mark.usefixtures("warm_ranks")
def test_more_ranks_than_micro_steps_match_a_single_process(
    micro: list[str], single: Path, tmp_path: Path, train: Command
) -> None:
    """Four ranks share the three micro-steps of an update. Other tests use two and three ranks."""
    done = train(*micro, "runtime.processes=4")
    assert done.returncode == 0, done.stdout + done.stderr
    assert_same_numbers(tmp_path / "runs" / "micro", single)


@pytest.mark.usefixtures("warm_ranks")
def test_rank_zero_writes_samples_after_other_ranks_exit(tmp_path: Path, train: Command) -> None:
    overrides = text_overrides(tmp_path / "corpus", tmp_path / "cache", tmp_path / "runs")
    assert main(["prepare", *overrides]) == 0
    done = train(*overrides, "runtime.processes=2")
    assert done.returncode == 0 and "no text samples" not in done.stdout + done.stderr, done.stdout + done.stderr
    assert len(read_json(tmp_path / "runs" / "micro" / "samples.json")["samples"]) == 3


def test_a_spawned_rank_does_not_import_from_the_working_folder(micro: list[str], tmp_path: Path) -> None:
    (tmp_path / "profile.py").write_text("raise SystemExit('the script in the working folder has run')")
    command = [sys.executable, "-P", "-m", "llama_c4", "train", *micro, "runtime.processes=2"]  # as the console script
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr


def torchrun(*overrides: str, processes: int = 2) -> subprocess.CompletedProcess[str]:
    """Run train.py under torchrun and wait for it."""
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        f"--nproc-per-node={processes}",
        "train.py",
    ]
    return subprocess.run([*command, *overrides], cwd=ROOT, env=quiet_environment(), capture_output=True, text=True)


@pytest.mark.release
def test_four_torchrun_ranks_match_a_single_process_for_fifty_updates(micro: list[str], tmp_path: Path) -> None:
    """Ten epochs, each of which ends with a shortened update."""
    fifty = [*micro, "training.total_tokens=5600", "logging.log_every=1"]
    assert train_main([*fifty, "run.name=single"]) == 0
    done = torchrun(*fifty, processes=4)
    assert done.returncode == 0, done.stdout + done.stderr
    run, single = tmp_path / "runs" / "micro", tmp_path / "runs" / "single"
    assert sum(row["kind"] == "train" for row in records(run)) == 50
    assert_same_numbers(run, single)


def test_error_on_rank_zero_is_reported_only_by_rank_zero(micro: list[str], single: Path, warm: WarmStart) -> None:
    command = ["train.py", *micro, "run.name=single", "optim.lr=1e-5"]
    first, second = (rank.completed() for rank in warm.start_ranks(command, 2, environment=quiet_environment()))
    assert len(re.findall(r"optim\.lr: .* → ", first.stderr)) == 1
    assert (first.returncode, second.returncode, second.stderr) == (2, 2, "")


@pytest.mark.release
@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without CUDA")
def test_error_after_rendezvous_is_reported_once(micro: list[str], train: Command) -> None:
    errors = train(*micro, "runtime.processes=2", "runtime.device=cuda").stderr
    assert errors.startswith("runtime.device=cuda") and errors.count("\n") == 1


@pytest.mark.usefixtures("warm_ranks")
def test_divergence_is_reported_once(micro: list[str], tmp_path: Path, train: Command) -> None:
    errors = train(*micro, "runtime.processes=2", "optim.lr=1e30", "logging.progress=off").stderr
    assert "finite" in errors and errors.count("\n") == 1
    assert read_status(tmp_path / "runs" / "micro")["state"] == "diverged"


def find_child_rank(process: Started) -> int:
    """Wait for the spawned rank and return its process id."""
    while not (pids := children(process.pid)):
        assert process.poll() is None, process.output()
        time.sleep(0.01)
    return pids[0]


@needs_linux
def test_ctrl_z_suspends_all_ranks(micro: list[str], single: Path, tmp_path: Path, start: Start) -> None:
    folder = tmp_path / "runs" / "micro"
    process = start(*micro, "runtime.processes=2", "training.rescue.every_minutes=0", pauses_at=folder / "rescue")
    other = find_child_rank(process)
    process.wait_until_paused()
    process.send_signal(signal.SIGTSTP)
    while not (_is_suspended(process.pid) and _is_suspended(other)):
        time.sleep(0.01)
    process.send_signal(signal.SIGCONT)
    process.resume()
    assert process.wait() == 0, process.output()
    assert_same_numbers(folder, single)


@release_after_first_case
@pytest.mark.parametrize("victim", ["rank 1", "rank 0"])
@needs_linux
def test_killed_rank_ends_the_run_which_resumes_with_another_world_size(
    victim: str, micro: list[str], single: Path, tmp_path: Path, start: Start
) -> None:
    folder = tmp_path / "runs" / "micro"
    process = start(*micro, "runtime.processes=2", "training.rescue.every_minutes=0", pauses_at=folder / "rescue")
    other = find_child_rank(process)
    process.wait_until_paused()
    if victim == "rank 0":
        os.kill(other, signal.SIGSTOP)  # even a frozen child ends with rank 0
    os.kill(other if victim == "rank 1" else process.pid, signal.SIGKILL)
    if victim == "rank 1":
        process.resume()
        assert process.wait() == 1
        _, errors = process.output()
        assert "another process" in errors and "Traceback" not in errors
    assert process.wait() != 0
    while not has_ended(other):
        time.sleep(0.05)
    assert train_main([*micro, "run.on_finished=skip"]) == 0
    assert_same_numbers(folder, single)


@pytest.mark.usefixtures("warm_ranks")
def test_sigterm_stops_all_ranks_between_micro_steps(
    micro: list[str], single: Path, tmp_path: Path, start: Start
) -> None:
    folder = tmp_path / "runs" / "micro"
    process = start(*micro, "runtime.processes=2", "training.rescue.every_minutes=0", pauses_at=folder / "rescue")
    process.wait_until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75, process.output()
    assert start(*micro, "runtime.processes=3").wait() == 0
    assert_same_numbers(folder, single)


INTERRUPT_COMPILER = """
import os, signal
from llama_c4.runtime.compilation import CompilationError
from llama_c4.trainer import single_model
def interrupted_loss(*_):
    os.kill(os.getpid(), signal.SIGINT)
    raise CompilationError("the compiler was killed")
single_model.compile_loss = lambda *_, **__: interrupted_loss
"""


def interrupt_compiler(patched: pytest.MonkeyPatch) -> None:
    """Simulate Ctrl-C during compilation in this process, until the patches are undone."""
    patched.setattr(single_model, "compile_loss", single_model.compile_loss)
    exec(INTERRUPT_COMPILER, {})


@release_after_first_case
@pytest.mark.parametrize(("victim", "code"), [("rank 0", 130), ("rank 1", 75)])
def test_stop_that_kills_one_ranks_compiler_counts_each_gradient_once(
    victim: str,
    code: int,
    micro: list[str],
    single: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    warm_python: Path,
) -> None:
    """The rank that is not interrupted finishes its micro-step."""
    monkeypatch.setattr(
        spawn, "sys", SimpleNamespace(executable=str(warm_python), path=sys.path)
    )  # the victim signals itself
    run = [*micro, "runtime.processes=2", "logging.progress=off"]
    with monkeypatch.context() as patched:
        if victim == "rank 0":
            interrupt_compiler(patched)
        else:
            patched.setattr(spawn, "CHILD_SCRIPT", INTERRUPT_COMPILER + spawn.CHILD_SCRIPT)
        assert train_main(run) == code
    assert capfd.readouterr().err == ""
    assert train_main(run) == 0
    assert_same_numbers(tmp_path / "runs" / "micro", single)


@pytest.mark.release
def test_stop_that_kills_the_compiler_at_full_batch_startup_stops_all_ranks(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Rank 1 waits while rank 0 checks that its gradients are reproducible."""
    whole = ["trainer=full_batch", "data.fixed_tokens=560", "training.batch_tokens=560"]
    whole += ["training.total_updates=null", "training.epoch_updates=null"]
    interrupt_compiler(monkeypatch)
    assert train_main([*micro, *whole, "runtime.processes=2", "logging.progress=off"]) == 130
    assert capfd.readouterr().err == ""
    assert read_status(tmp_path / "runs" / "micro")["state"] == "interrupted"
