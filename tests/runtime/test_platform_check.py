"""Every entry point sends users of native Windows to WSL."""

import subprocess
import sys
from pathlib import Path

import pytest

WINDOWS = """
import runpy, signal, sys
sys.platform = "win32"
sys.modules.update(fcntl=None, resource=None, termios=None)
del signal.SIGUSR2, signal.SIGHUP, signal.SIGKILL
"""


@pytest.mark.parametrize(
    "entry",
    [
        "from llama_c4.__main__ import main; sys.exit(main())",
        "runpy.run_module('llama_c4', run_name='__main__')",
        "runpy.run_path('train.py', run_name='__main__')",
        "import llama_c4; llama_c4.train('experiment=demo')",
        "from llama_c4 import load",
    ],
)
def test_windows_gets_one_line_that_points_to_wsl(entry: str) -> None:
    command = [sys.executable, "-c", WINDOWS + entry, "--help"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[2])
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (2, "", 1), done.stderr
    assert "WSL" in done.stderr
