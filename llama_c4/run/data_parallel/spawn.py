"""Spawn and supervise the additional local ranks of `runtime.processes`, without torchrun."""

import json
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from llama_c4.config.errors import RankError
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import parse_config, to_yaml
from llama_c4.config.world import AGENT_STORE_VARIABLE
from llama_c4.run.hydra.description import HydraJob
from llama_c4.run.hydra.job import find_active_job
from llama_c4.runtime.distributed.torchrun_env import build_rank_environments
from llama_c4.runtime.distributed.watchdog import last_failure
from llama_c4.runtime.process_state import override_environment
from llama_c4.runtime.user_code.pinned import PinnedCode, get_pinned_modules

CHILD_SCRIPT = """
import ctypes, signal, sys
if sys.platform == "linux":  # PR_SET_PDEATHSIG: end with rank 0, even while frozen
    ctypes.CDLL(None).prctl(1, int(signal.SIGKILL))
from llama_c4.runtime.torch_import import fast_torch_import, preload_dynamo
with fast_torch_import():
    preload_dynamo()
    from llama_c4.run.train import run_local_rank
sys.exit(run_local_rank())
"""
GRACE_SECONDS = 20.0
"""Time that a rank gets to exit by itself after another rank has exited."""


@contextmanager
def start_local_ranks(config: RunConfig, folder: Path) -> Iterator[Callable[[], None]]:
    """Spawn the other ranks, and give this process rank 0's torchrun variables for the duration of the block.

    Yields:
        A function for the rendezvous to poll, which raises RankError if a spawned rank has exited.
    """
    environments = build_rank_environments(config.runtime.processes)
    rank_zero_env, *other_envs = [{**variables, AGENT_STORE_VARIABLE: None} for variables in environments]
    # All ranks must import the same modules, whereas `-c` would search the working directory first.
    script = f"import sys; sys.path[:] = {list(map(str, sys.path))!r}{CHILD_SCRIPT}"
    command = [sys.executable, "-c", script]
    processes: list[subprocess.Popen[str]] = []

    def check_alive() -> None:
        for rank, process in enumerate(processes, start=1):
            if (code := process.poll()) is not None:
                raise RankError(f"another process of this run (rank {rank}) has exited with code {code} at its start.")

    try:
        for variables in other_envs:
            with override_environment(variables):
                # In a new session, Ctrl-C reaches only rank 0, which then stops all ranks together.
                processes.append(subprocess.Popen(command, stdin=subprocess.PIPE, text=True, start_new_session=True))
        for process in processes:
            _send_run(process, config, folder)
        with override_environment(rank_zero_env), _forward_suspension(processes):
            yield check_alive
    except BaseException:  # the run has failed, so do not wait for a clean exit
        for process in processes:
            process.kill()
        raise
    finally:
        _shut_down(processes, 0.0 if last_failure.is_shared else GRACE_SECONDS)


@contextmanager
def _forward_suspension(processes: Sequence[subprocess.Popen[str]]) -> Iterator[None]:
    """Make Ctrl-Z suspend the spawned ranks too. They would otherwise report rank 0 as frozen."""

    def suspend(*_: object) -> None:
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
        for process in processes:
            process.send_signal(signal.SIGCONT)

    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTSTP) == signal.SIG_DFL:
            previous_handler = signal.signal(signal.SIGTSTP, suspend)
            stack.callback(signal.signal, signal.SIGTSTP, previous_handler)
        yield


def receive_run() -> tuple[RunConfig, Path, HydraJob | None]:
    """Read the config, run folder and Hydra job that rank 0 sends to a spawned rank, and start watching rank 0.

    For the rest of its life, this process imports the user's modules as rank 0 has pinned them.
    """
    payload = json.loads(sys.stdin.readline())
    pinned_modules = pickle.loads(bytes.fromhex(payload["code"]))
    PinnedCode(pinned_modules).__enter__()
    threading.Thread(target=_exit_with_rank_zero, daemon=True).start()
    folder = Path(payload["folder"])
    config = parse_config(payload["config"], source=folder)
    job = None
    if payload["job"] is not None:
        job = HydraJob(config=config, resume=folder, **payload["job"])
    return config, folder, job


def _send_run(process: subprocess.Popen[str], config: RunConfig, folder: Path) -> None:
    assert process.stdin is not None
    active = find_active_job(folder)
    job = None
    if active is not None:
        job = {name: getattr(active.job, name) for name in ("settings", "overrides", "num", "scheduler_id")}
        job["inherits_env"] = True
    code = pickle.dumps(dict(get_pinned_modules())).hex()
    payload = {"config": to_yaml(config), "folder": str(folder), "job": job, "code": code}
    with suppress(BrokenPipeError):  # the rank has already exited, which is detected later
        process.stdin.write(json.dumps(payload) + "\n")
        process.stdin.flush()


def _shut_down(processes: Sequence[subprocess.Popen[str]], grace_seconds: float) -> None:
    for process in processes:
        assert process.stdin is not None
        with suppress(BrokenPipeError):
            process.stdin.close()
    for process in processes:
        try:
            process.wait(grace_seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _exit_with_rank_zero() -> None:
    """Exit this process once rank 0 has exited for any reason, which is detected by EOF on stdin."""
    sys.stdin.read()
    time.sleep(GRACE_SECONDS / 2)
    os._exit(1)
