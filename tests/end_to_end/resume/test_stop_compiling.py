"""A signal that comes while torch.compile is at work, to the run alone or, as Ctrl-C does, to its compilers too."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from llama_c4.commands.train import train_main
from tests.compiler import needs_compiler
from tests.end_to_end.conftest import ROOT, quiet_environment
from tests.end_to_end.runs import records
from tests.processes import children, command

pytestmark = [pytest.mark.slow, needs_compiler]


KERNEL = b".main.cpp"


def compilers(pid: int, source: bytes) -> set[int]:
    """Process ids of the C++ compilers at work below a process, on files whose name has this in it."""
    below = children(pid)
    found = {child for child in below if b"cc1plus" in (line := command(child)) and source in line}
    return found.union(*(compilers(child, source) for child in below))


def wait_for_compilers(process: subprocess.Popen[str], source: bytes, *, number: int) -> None:
    """Until so many compilers were started one after another and one is at work, or the process has ended."""
    seen: set[int] = set()
    while process.poll() is None:
        at_work = compilers(process.pid, source)
        seen |= at_work
        if at_work and len(seen) >= number:
            return
        time.sleep(0.01)


INTERRUPTIONS = [
    ("the run", signal.SIGTERM, b"", 1, 75),  # while torch finds out what the processor can do
    ("the group", signal.SIGINT, KERNEL, 3, 130),
]


def test_signals_while_compiling_interrupt_the_run_and_the_same_command_goes_on(
    micro: list[str], tmp_path: Path
) -> None:
    """One run, interrupted twice."""
    folder = tmp_path / "runs" / "micro"
    words = [sys.executable, str(ROOT / "train.py"), *micro, "runtime.compile=true", "logging.progress=off"]
    states = []
    for to_whom, signum, source, number, code in INTERRUPTIONS:
        # Compilers that were not signalled come to their end, and would leave the next start nothing to compile.
        environment = quiet_environment() | {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path / to_whom.split()[1])}
        process = subprocess.Popen(
            words, cwd=ROOT, env=environment, stderr=subprocess.PIPE, text=True, start_new_session=True
        )
        wait_for_compilers(process, source, number=number)
        assert process.poll() is None, "the compiler was not caught at work"
        if to_whom == "the run":
            process.send_signal(signum)
        else:
            os.killpg(process.pid, signum)
        _, said = process.communicate()
        assert process.returncode == code and "Traceback" not in said and "torch.compile failed" not in said, said

        status = json.loads((folder / "status.json").read_text())
        assert status["state"] == "interrupted" and status["update"] == 0
        assert status["message"] == f"stopped by {signum.name}; the same command continues"
        states.append(f"rescue/{max((folder / 'rescue').iterdir()).name}")
    environment["TORCHINDUCTOR_CACHE_DIR"] = str(tmp_path / "undamaged")  # a linker that was killed leaves half a file
    done = subprocess.run(words, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    starts = [json.loads(line)["resumed_from"] for line in (folder / "lineage.jsonl").read_text().splitlines()]
    assert starts == [None, *states]

    assert train_main([*micro, "run.name=eager", "logging.progress=off"]) == 0
    ours, eager = records(folder), records(folder.with_name("eager"))
    assert [r["loss"] for r in ours] == pytest.approx([r["loss"] for r in eager], rel=1e-5)
