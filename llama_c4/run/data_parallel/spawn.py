"""Spawn and supervise the additional local ranks of `runtime.processes`, without torchrun."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from llama_c4.config.compose import parse_config, to_yaml
from llama_c4.config.schema import RunConfig
from llama_c4.log import get_logger
from llama_c4.run.hydra.job import HydraJob, find_active_job
from llama_c4.runtime.torchrun_env import build_rank_environments, override_environment

logger = get_logger(__name__)

CHILD_SCRIPT = """
import sys
from llama_c4.runtime.torch_import import fast_torch_import
with fast_torch_import():
    import torch._dynamo
    from llama_c4.run.train import run_local_rank
sys.exit(run_local_rank())
"""
GRACE_SECONDS = 20.0
"""Time that a rank gets to exit by itself after another rank has exited."""
_HANG_MESSAGE = "another process of this run has exited and rank 0 is blocked; run the same command to resume"


@contextmanager
def start_local_ranks(config: RunConfig, folder: Path) -> Iterator[None]:
    """Spawn the other ranks, and give this process rank 0's torchrun variables for the duration of the block."""
    rank_zero_env, *other_envs = build_rank_environments(config.runtime.processes)
    processes: list[subprocess.Popen[str]] = []
    done = threading.Event()
    try:
        for variables in other_envs:
            with override_environment(variables):
                # In a new session, Ctrl-C reaches only rank 0, which then stops all ranks together.
                processes.append(
                    subprocess.Popen(
                        [sys.executable, "-c", CHILD_SCRIPT], stdin=subprocess.PIPE, text=True, start_new_session=True
                    )
                )
        for process in processes:
            _send_run(process, config, folder)
        threading.Thread(target=_exit_if_rank_fails, args=(processes, done), daemon=True).start()
        with override_environment(rank_zero_env):
            yield
    except BaseException:  # the run has failed, so do not wait for a clean exit
        for process in processes:
            process.kill()
        raise
    finally:
        done.set()
        _shut_down(processes)


def receive_run() -> tuple[RunConfig, Path, HydraJob | None]:
    """Read the config, run folder and Hydra job that rank 0 sends to a spawned rank, and start watching rank 0."""
    payload = json.loads(sys.stdin.readline())
    threading.Thread(target=_exit_with_rank_zero, daemon=True).start()
    folder = Path(payload["folder"])
    config = parse_config(payload["config"], source=folder)
    return config, folder, payload["job"] and HydraJob(config=config, resume=folder, **payload["job"])


def _send_run(process: subprocess.Popen[str], config: RunConfig, folder: Path) -> None:
    assert process.stdin is not None
    active, job = find_active_job(folder), None
    if active is not None:
        job = {name: getattr(active.job, name) for name in ("settings", "overrides", "num", "scheduler_id")}
        job["inherits_env"] = True
    with suppress(BrokenPipeError):  # the rank has already exited, which is detected later
        process.stdin.write(json.dumps({"config": to_yaml(config), "folder": str(folder), "job": job}) + "\n")
        process.stdin.flush()


def _shut_down(processes: Sequence[subprocess.Popen[str]]) -> None:
    for process in processes:
        assert process.stdin is not None
        with suppress(BrokenPipeError):
            process.stdin.close()
    for process in processes:
        try:
            process.wait(GRACE_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _exit_with_rank_zero() -> None:
    """Exit this process once rank 0 has exited for any reason, which is detected by EOF on stdin."""
    sys.stdin.read()
    time.sleep(GRACE_SECONDS / 2)
    os._exit(1)


def _exit_if_rank_fails(processes: Sequence[subprocess.Popen[str]], done: threading.Event) -> None:
    """Force this process to exit if another rank fails and the run does not end within the grace period.

    A rank that is blocked in the rendezvous or in a GPU kernel never notices a dead peer.
    """
    while not done.wait(1.0):
        if any(process.poll() for process in processes):
            if not done.wait(GRACE_SECONDS):
                logger.error(_HANG_MESSAGE)
                os._exit(1)
            return
