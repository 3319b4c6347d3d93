"""Fast work units that replace analyses in tests. Each counts its calls in a file."""

import os
import signal
from pathlib import Path

from llama_c4.config.errors import TrainingError


def calls(folder: Path, name: str) -> int:
    """Return the number of times that a unit was called."""
    path = folder / name
    return len(path.read_text()) if path.exists() else 0


def _call(folder: str, name: str) -> int:
    with (Path(folder) / name).open("a") as file:
        file.write("x")
    return calls(Path(folder), name)


def works(folder: str, name: str) -> str:
    _call(folder, name)
    return f"{name} is done"


def fails_once(folder: str, name: str) -> str:
    if _call(folder, name) == 1:
        raise TrainingError("the disk is full")
    return f"{name} is done"


def breaks(folder: str, name: str) -> str:
    _call(folder, name)
    raise ZeroDivisionError("a bug")


def is_stopped_once(folder: str, name: str) -> str:
    """Receive a scheduler's stop signal during the first call."""
    if _call(folder, name) == 1:
        os.kill(os.getpid(), signal.SIGUSR2)
        raise AssertionError("the signal did not stop the unit")
    return f"{name} is done"


def lists_overrides(overrides: list[str]) -> str:
    return f"overrides: {' '.join(overrides)}"
