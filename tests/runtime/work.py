"""Functions for tests to run in child processes. Does not import torch."""

import os
import signal
import subprocess
from pathlib import Path

from llama_c4.config.errors import ConfigError


def add(*numbers: int) -> int:
    return sum(numbers)


def killed() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def failing() -> None:
    raise ConfigError("this machine has none")


def endless(file: Path) -> None:
    """Write a marker file, then wait for a subprocess, as a process waits for a compiler."""
    other = subprocess.Popen(["sleep", "600"])
    file.write_text("begun")
    other.wait()
