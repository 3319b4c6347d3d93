"""The environment of commands that run in a child process, and the types of the fixtures that start them."""

import os
import subprocess
from collections.abc import Callable

from tests.checkout import ROOT
from tests.warm_start import Started

Command = Callable[..., "subprocess.CompletedProcess[str]"]
Start = Callable[..., Started]


def quiet_environment() -> dict[str, str]:
    """Return an environment with one thread per process, no Hub access and no terminal colors."""
    return {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "PYTHONPATH": str(ROOT), "NO_COLOR": "1"}
