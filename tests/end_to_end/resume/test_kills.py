"""Real processes, real signals: nothing is lost but the work since the last rescue point."""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from tests.end_to_end.conftest import ROOT, Start, micro_overrides, quiet_environment
from tests.end_to_end.runs import assert_same, final_parts, records

LONGER = ["training.total_tokens=8000", "training.rescue.every_minutes=0.001", "logging.progress=off"]


@pytest.fixture(scope="module")
def whole(micro_cache: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    runs = tmp_path_factory.mktemp("whole")
    assert train_main([*micro_overrides(micro_cache, runs), *LONGER]) == 0
    return runs / "micro"


def test_a_run_that_is_killed_again_and_again_goes_on_from_its_last_state(
    micro: list[str], whole: Path, tmp_path: Path, start: Start
) -> None:
    folder, command = tmp_path / "runs" / "micro", [*micro, *LONGER, "training.rescue.every_minutes=0"]
    for tens in range(1, 4):
        process = start(*command, pauses_at=folder / f"rescue/update-000000{tens}*")
        process.until_paused()
        process.send_signal(signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL
    assert start(*command).wait() == 0
    assert_same(final_parts(folder), final_parts(whole))
    assert records(folder) == records(whole)
    starts = [json.loads(line)["resumed_from"] for line in (folder / "lineage.jsonl").read_text().splitlines()]
    begun = [f"rescue/update-000000{tens}" for tens in range(1, 4)]
    assert starts[0] is None and [start[: len(begun[0])] for start in starts[1:]] == begun


@pytest.mark.slow
def test_kills_at_random_moments_lose_nothing(micro: list[str], whole: Path, tmp_path: Path, start: Start) -> None:
    """A fork server keeps the libraries loaded, so that a start takes the time of the run's own start alone."""
    chance = random.Random(42)
    folder = tmp_path / "runs" / "micro"
    deaths, furthest = 0, 0
    with ForkServer([*micro, *LONGER]) as server:
        while deaths < 50:
            pid = server.fork()
            time.sleep(chance.uniform(0.05, 0.6))
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            if server.wait() == 0:  # it was done before the signal came: once more from the start
                assert_same(final_parts(folder), final_parts(whole))
                shutil.rmtree(folder)
                furthest = 0
                continue
            deaths += 1
            states = [int(p.stem.split("-")[1]) for p in folder.glob("rescue/update-*.pt")]
            assert max(states, default=furthest) >= furthest  # never back behind a rescue point
            furthest = max(states, default=furthest)
    process = start(*micro, *LONGER)
    assert process.wait() == 0 or "finished" in (folder / "status.json").read_text()
    assert_same(final_parts(folder), final_parts(whole))
    assert records(folder) == records(whole)


class ForkServer:
    """A process that has imported everything and forks a run whenever it is told to."""

    CODE = """
import os, sys
import torch._dynamo, torch._inductor.config  # which optimizers and deterministic runs would import in every child
from llama_c4.config.compose import compose_config
from llama_c4.commands.error_handling import guarded
from llama_c4.run.train import run_training
config = compose_config(sys.argv[1:])
for line in sys.stdin:
    pid = os.fork()
    if pid == 0:
        os.dup2(2, 1)  # what a run says is no answer of the server
        os._exit(guarded(lambda: run_training(config)))
    print(pid, flush=True)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
"""

    def __init__(self, overrides: list[str]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", self.CODE, *overrides, "run.on_finished=skip"],
            cwd=ROOT,
            env=quiet_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> ForkServer:
        return self

    def __exit__(self, *_: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()
        self.process.wait()

    def fork(self) -> int:
        assert self.process.stdin is not None
        self.process.stdin.write("fork\n")
        self.process.stdin.flush()
        return int(self._line())

    def wait(self) -> int:
        return int(self._line())

    def _line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()


@pytest.mark.parametrize(("name", "code"), [("SIGTERM", 75), ("SIGUSR2", 75), ("SIGINT", 130)])
def test_a_signal_in_training_saves_and_the_same_command_goes_on(
    name: str, code: int, micro: list[str], whole: Path, tmp_path: Path, start: Start
) -> None:
    folder = tmp_path / "runs" / "micro"
    in_the_middle = folder / "rescue" / "update-0000001*"
    process = start(*micro, *LONGER, "training.rescue.every_minutes=0", pauses_at=in_the_middle)
    process.until_paused()
    process.send_signal(getattr(signal, name))
    process.send_signal(signal.SIGTERM if name == "SIGTERM" else 0)  # a scheduler sends it twice
    assert process.wait() == code
    assert json.loads((folder / "status.json").read_text())["state"] == "interrupted"
    assert start(*micro, *LONGER).wait() == 0
    assert_same(final_parts(folder), final_parts(whole))
    assert records(folder) == records(whole)
    assert len((folder / "lineage.jsonl").read_text().splitlines()) == 2


def test_a_signal_while_evaluating_is_obeyed_before_the_evaluation_ends(
    micro: list[str], tmp_path: Path, start: Start
) -> None:
    folder = tmp_path / "runs" / "micro"
    slow = ["data.cache_dir=" + str(tmp_path / "wide"), "data.validation_tokens=400000", "evaluation.batch_size=1"]
    assert main(["prepare", *micro, *slow]) == 0
    process = start(*micro, *slow, "logging.progress=off", pauses_at=folder / "final.pt")
    process.until_paused()
    process.send_signal(signal.SIGTERM)
    assert process.wait() == 75
    assert not (folder / "result.json").exists()  # which the end of the evaluation writes
    assert start(*micro, *slow, "logging.progress=off", "evaluation.batch_size=64").wait() == 0
    assert json.loads((folder / "result.json").read_text())["num_targets"] == 399_999


def test_two_starts_of_one_run_never_share_its_folder(micro: list[str], tmp_path: Path, start: Start) -> None:
    first, second = start(*micro, *LONGER), start(*micro, *LONGER)
    codes = sorted([first.wait(), second.wait()])
    assert codes == [0, 2]
    loser = first if first.returncode == 2 else second
    _, message = loser.output()
    assert "Traceback" not in message and str(tmp_path / "runs" / "micro") in message
