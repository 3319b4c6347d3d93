"""Signals during torch.compile, sent to the run's process or, like Ctrl-C, to its whole process group."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from llama_c4.commands.train import train_main
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.compiler import needs_compiler
from tests.end_to_end.runs import records
from tests.linux import needs_linux
from tests.processes import children, command

pytestmark = [pytest.mark.slow, needs_compiler]


KERNEL = b".main.cpp"


def find_compilers(pid: int, source: bytes) -> set[int]:
    """Return the process's descendants that are compiling a C++ file whose name contains `source`."""
    child_pids = children(pid)
    compilers = {child for child in child_pids if b"cc1plus" in (line := command(child)) and source in line}
    return compilers.union(*(find_compilers(child, source) for child in child_pids))


def wait_for_compilers(process: subprocess.Popen[str], source: bytes, *, count: int) -> None:
    """Wait until `count` compilers have started and at least one is running, or until the process exits."""
    seen: set[int] = set()
    while process.poll() is None:
        running = find_compilers(process.pid, source)
        seen |= running
        if running and len(seen) >= count:
            return
        time.sleep(0.01)


INTERRUPTIONS = [
    ("process", signal.SIGTERM, b"", 1, 75),  # while torch probes the CPU's instruction sets
    ("group", signal.SIGINT, KERNEL, 3, 130),
]


@pytest.mark.release
@needs_linux
def test_run_interrupted_during_compilation_resumes(
    micro: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The signals must find the compilers that a user's run starts.
    monkeypatch.delenv("TORCHINDUCTOR_COMPILE_THREADS")
    monkeypatch.delenv("TORCHINDUCTOR_VEC_ISA_OK")
    folder = tmp_path / "runs" / "micro"
    args = [sys.executable, str(ROOT / "train.py"), *micro, "runtime.compile=true", "logging.progress=off"]
    checkpoints = []
    for receiver, signum, source, count, code in INTERRUPTIONS:
        # Compilers that get no signal finish, so a shared cache would leave the next attempt nothing to compile.
        environment = quiet_environment() | {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path / receiver)}
        process = subprocess.Popen(
            args, cwd=ROOT, env=environment, stderr=subprocess.PIPE, text=True, start_new_session=True
        )
        wait_for_compilers(process, source, count=count)
        assert process.poll() is None, "the run exited before a compiler was seen"
        if receiver == "process":
            process.send_signal(signum)
        else:
            os.killpg(process.pid, signum)
        _, stderr = process.communicate()
        assert process.returncode == code and "Traceback" not in stderr and "runtime.compile" not in stderr, stderr

        status = json.loads((folder / "status.json").read_text())
        assert status["state"] == "interrupted" and status["update"] == 0 and signum.name in status["message"]
        checkpoints.append(f"rescue/{max((folder / 'rescue').iterdir()).name}")
    environment["TORCHINDUCTOR_CACHE_DIR"] = str(tmp_path / "process")  # in "group", a linker may have been killed
    result = subprocess.run(args, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    resumed_from = [json.loads(line)["resumed_from"] for line in (folder / "lineage.jsonl").read_text().splitlines()]
    assert resumed_from == [None, *checkpoints]

    assert train_main([*micro, "run.name=eager", "logging.progress=off"]) == 0
    compiled, eager = records(folder), records(folder.with_name("eager"))
    assert [r["loss"] for r in compiled] == pytest.approx([r["loss"] for r in eager], rel=1e-5)
