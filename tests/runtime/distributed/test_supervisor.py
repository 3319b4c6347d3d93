"""The supervisor kills a process that stops renewing its time limit, unless that process is suspended."""

import os
import shutil
import signal
import subprocess
import sys

import pytest

from llama_c4.runtime.distributed import supervisor

pytestmark = pytest.mark.slow

PROGRAM = """
import ctypes, os, runpy, signal, sys
supervisor = runpy.run_path(sys.argv[1])["Supervisor"]("killed by the supervisor")
print(supervisor._process.pid, flush=True)
sys.stdin.readline()
"""
HOLD_THE_GIL = "supervisor.renew({}); ctypes.PyDLL(None).pause()"
SUSPEND = "supervisor.renew(2); os.kill(os.getpid(), signal.SIGSTOP); supervisor.close()"


def start(code: str, *launcher: str) -> tuple[subprocess.Popen[str], int]:
    """Return a supervised process that runs the code once its input closes, and its supervisor's id."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [*launcher, sys.executable, "-S", "-c", PROGRAM + code, supervisor.__file__]
    process = subprocess.Popen(command, text=True, **pipes)
    return process, int(process.stdout.readline())


def test_blocked_process_is_killed_and_suspended_processes_survive() -> None:
    (alone, _), (with_supervisor, supervisor_pid) = start(SUSPEND), start(SUSPEND)
    for process in (alone, with_supervisor):
        process.stdin.close()
        os.waitpid(process.pid, os.WUNTRACED)
    os.kill(supervisor_pid, signal.SIGSTOP)
    blocked, _ = start(HOLD_THE_GIL.format(3))  # outlasts the limit of the others
    assert blocked.communicate()[1] == "killed by the supervisor\n" and blocked.returncode == -signal.SIGKILL
    for pid in (supervisor_pid, with_supervisor.pid, alone.pid):
        os.kill(pid, signal.SIGCONT)
    assert (alone.wait(), with_supervisor.wait()) == (0, 0)


def test_supervisor_exits_with_its_process() -> None:
    process, _ = start("supervisor.renew(3600); os._exit(3)")
    assert process.communicate()[1] == "" and process.returncode == 3  # waits for the stderr that both share


def test_first_process_of_a_container_is_ended() -> None:
    launcher = ["unshare", "--pid", "--fork", "--mount-proc"]
    if not shutil.which("unshare") or subprocess.run([*launcher, "true"], capture_output=True).returncode:
        pytest.skip("needs the permission to create a PID namespace")
    process, _ = start(HOLD_THE_GIL.format(0.5), *launcher)
    assert process.communicate()[1] == "killed by the supervisor\n" and process.returncode == signal.SIGVTALRM
