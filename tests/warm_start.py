"""Commands as processes of their own, without the seconds that each takes to import torch.

One process has imported what a run needs and forks a child for every command. The child has the arguments, environment,
working directory, output, signals and end of a fresh start. What an interpreter does before it has imported anything is
tested elsewhere, by real starts.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

PARENT = """
import atexit, gc, glob, json, os, signal, sys, threading, time
import torch._dynamo, torch._inductor.config
import llama_c4.checkpoint.huggingface, llama_c4.checkpoint.rebuild_weights
import llama_c4.data.preparation.prepare, llama_c4.data.fixed_set_files
import llama_c4.launch.sweeps.packed_sweep, llama_c4.run.train
from llama_c4.commands.main import main
from llama_c4.commands.train import train_main
from llama_c4.config.compose import defaults_of
from llama_c4.runtime.stop_signals import StopRequest

for data in "markov", "c4_files":  # what nearly all runs of the tests choose; composed once, it is kept
    defaults_of(["model=tiny", f"data={data}", "runtime=cpu"])

gc.freeze()

def pause_at(pattern, told):
    asked = StopRequest.requested.fget

    has_paused = False

    def requested(stop):
        nonlocal has_paused
        if glob.glob(pattern) and not has_paused:
            has_paused = True
            open(told, "w").close()
            while not asked(stop) and os.path.exists(told):
                time.sleep(0.001)
        return asked(stop)

    StopRequest.requested = property(requested)

def become(request):
    if request["pauses_at"]:
        pause_at(request["pauses_at"], request["paused"])
    os.environ.clear()
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    for number, name in enumerate(("/dev/null", request["stdout"], request["stderr"])):
        os.dup2(os.open(name, os.O_RDWR), number)
    sys.argv = request["words"]
    program, *words = sys.argv
    return train_main(words) if program == "train.py" else main(words)

signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for those who wait for the commands
for line in sys.stdin:
    if os.fork():
        continue
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    request = json.loads(line)
    if pid := os.fork():
        os.write(1, b"%d\\n" % pid)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with open(request["status"] + ".partial", "w") as file:
            file.write(str(code))
        os.rename(request["status"] + ".partial", request["status"])
        os._exit(0)
    code = become(request)
    # The end of an interpreter but for taking a million objects apart, which takes longer than most of the commands.
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
"""


class WarmStart:
    """The process that forks. Use as a context."""

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="llama_c4-warm-")
        self._started: list[Started] = []
        self._process = subprocess.Popen(
            [sys.executable, "-c", PARENT],
            env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> WarmStart:
        return self

    def __exit__(self, *_: object) -> None:
        for command in self._started:
            command.send_signal(signal.SIGKILL)  # of a test that failed
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()
        self._folder.cleanup()

    def start(
        self, words: Sequence[str], *, cwd: Path, environment: Mapping[str, str], pauses_at: Path | None = None
    ) -> Started:
        """Begin `train.py WORD…` or `llama-c4 WORD…`.

        Where the command looks for a request to stop and a file `pauses_at` is there, a path or a pattern, it waits for
        a signal or `Started.go_on`: that finds it at work, however fast it is. See `Started.until_paused`.
        """
        assert self._process.stdin is not None and self._process.stdout is not None
        place = Path(self._folder.name) / str(len(self._started))
        place.mkdir()
        for name in ("stdout", "stderr"):
            (place / name).touch()
        files = {name: str(place / name) for name in ("stdout", "stderr", "status", "paused")}
        request = {"words": list(words), "folder": str(cwd), "environment": dict(environment), **files}
        request["pauses_at"] = "" if pauses_at is None else str(pauses_at)
        self._process.stdin.write(json.dumps(request) + "\n")
        self._process.stdin.flush()
        self._started.append(Started(int(self._process.stdout.readline()), place, words))
        return self._started[-1]


class Started:
    """A command that runs or has ended, in the words of `subprocess.Popen`."""

    def __init__(self, pid: int, place: Path, words: Sequence[str]) -> None:
        self.pid, self.args, self._place = pid, words, place
        self.returncode: int | None = None

    def poll(self) -> int | None:
        status = self._place / "status"
        if self.returncode is None and status.exists():
            self.returncode = int(status.read_text())
        return self.returncode

    def wait(self) -> int:
        """Its exit code, or minus the signal that ended it; how long to wait is for the limit of the test to say."""
        while (code := self.poll()) is None:
            time.sleep(0.002)
        return code

    def until_paused(self) -> None:
        """Until it has come to where it was to pause; it is an error if it does not."""
        while not (self._place / "paused").exists():
            assert self.poll() is None, self.output()
            time.sleep(0.002)

    def go_on(self) -> None:
        """End the pause."""
        (self._place / "paused").unlink()

    def output(self) -> tuple[str, str]:
        """What it has printed so far, and said to stderr."""
        return (self._place / "stdout").read_text(), (self._place / "stderr").read_text()

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # it has just ended
                os.kill(self.pid, number)

    def completed(self) -> subprocess.CompletedProcess[str]:
        """Wait for the end."""
        code = self.wait()
        return subprocess.CompletedProcess(self.args, code, *self.output())
