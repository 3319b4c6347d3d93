"""Results, errors and lifetime of a child process."""

import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from llama_c4.config.errors import ConfigError
from llama_c4.runtime.child_process import run_in_child_process
from tests.checkout import ROOT
from tests.command_line import quiet_environment
from tests.runtime.work import add, failing, killed


@pytest.mark.slow
def test_result_is_returned_or_none_if_killed() -> None:
    assert run_in_child_process(add, 2, 3) == 5
    assert run_in_child_process(killed) is None


def test_child_exception_is_reraised() -> None:
    with pytest.raises(ConfigError, match="this machine has none"):
        run_in_child_process(failing)


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM, signal.SIGINT])
def test_child_and_its_descendants_exit_with_the_parent(how: signal.Signals, tmp_path: Path) -> None:
    begun = tmp_path / "begun"
    code = f"""
import signal
from pathlib import Path
from llama_c4.runtime.child_process import run_in_child_process
from tests.runtime.work import endless
if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell lets its background jobs ignore it
    run_in_child_process(endless, Path({str(begun)!r}))
"""
    (tmp_path / "main.py").write_text(code)
    command = [sys.executable, str(tmp_path / "main.py")]
    parent = subprocess.Popen(command, stderr=subprocess.PIPE, cwd=ROOT, env=quiet_environment())
    while not begun.exists():
        assert parent.poll() is None
        time.sleep(0.01)
    parent.send_signal(how)
    parent.communicate()  # all descendants inherit the pipe, so this waits for the last of them
    assert parent.returncode != 0
