"""Dummy candidates for testing the interleaving."""

import fcntl
import os
import signal
import subprocess
import time
from pathlib import Path

from llama_c4.config.errors import DivergedError
from llama_c4.tools.profiling.interleave import Result, Turns


def note(name: str, device: str, file: Path, turns: Turns) -> Result:
    """Append the candidate's name to a file in each of two turns."""
    for _ in range(2):
        turns.wait(device)
        with file.open("a") as notes:
            notes.write(name)
    return {"name": name}


def diverge(turns: Turns) -> Result:
    turns.wait()
    raise DivergedError("the loss is nan\nsince update 1")


def die(turns: Turns) -> Result:
    """Simulate the OOM killer."""
    os.kill(os.getpid(), signal.SIGKILL)
    return {}


def sleep(turns: Turns) -> Result:
    time.sleep(600)
    return {}


def spawn_lock_holder(lock: Path, turns: Turns) -> Result:
    """Acquire the lock and pass it to a child process that outlives the candidate, like a compile worker."""
    with lock.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        subprocess.Popen(["sleep", "600"], pass_fds=[file.fileno()])
    return {}
