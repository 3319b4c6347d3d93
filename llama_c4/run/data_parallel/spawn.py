"""The other processes of `runtime.processes`: started beside a run on its machine, and ended with it."""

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
from llama_c4.run.hydra.job import HydraJob, find_active_job
from llama_c4.runtime.torchrun_env import environment_with, variables_of_ranks

ENTRY = """
import sys
from llama_c4.runtime.torch_import import importing_torch
with importing_torch():
    import torch._dynamo
    from llama_c4.run.train import run_local_rank
sys.exit(run_local_rank())
"""
GRACE_SECONDS = 20.0
"""For a process to end by itself, once another one of its run has."""
_IN_VAIN = "another process of this run has ended, and this one waits for it in vain; the same command continues"


@contextmanager
def start_local_ranks(config: RunConfig, place: Path) -> Iterator[None]:
    """Start the processes with which this one, as rank 0, trains; inside, this process has the variables of torchrun.

    Args:
        config: Of the run.
        place: Its folder.
    """
    first, *others = variables_of_ranks(config.runtime.processes)
    started: list[subprocess.Popen[str]] = []
    is_over = threading.Event()
    try:
        for variables in others:
            with environment_with(variables):
                # A session of its own: Ctrl-C reaches rank 0, and all agree on it.
                started.append(
                    subprocess.Popen(
                        [sys.executable, "-c", ENTRY], stdin=subprocess.PIPE, text=True, start_new_session=True
                    )
                )
        for process in started:
            _tell(process, config, place)
        threading.Thread(target=_end_with_the_first_death, args=(started, is_over), daemon=True).start()
        with environment_with(first):
            yield
    except BaseException:  # nobody goes on, and nothing is to be waited for
        for process in started:
            process.kill()
        raise
    finally:
        is_over.set()
        _end(started)


def read_order() -> tuple[RunConfig, Path, HydraJob | None]:
    """In a process that rank 0 has started: which run it belongs to. From here on it ends when rank 0 has."""
    order = json.loads(sys.stdin.readline())
    threading.Thread(target=_end_with_the_first_rank, daemon=True).start()
    place = Path(order["place"])
    config = parse_config(order["config"], source=place)
    return config, place, order["job"] and HydraJob(config=config, resume=place, **order["job"])


def _tell(process: subprocess.Popen[str], config: RunConfig, place: Path) -> None:
    assert process.stdin is not None
    active, job = find_active_job(place), None
    if active is not None:
        job = {name: getattr(active.job, name) for name in ("settings", "overrides", "num", "scheduler_id")}
        job["inherits_env"] = True
    with suppress(BrokenPipeError):  # it has ended already, which the group will tell
        process.stdin.write(json.dumps({"config": to_yaml(config), "place": str(place), "job": job}) + "\n")
        process.stdin.flush()


def _end(processes: Sequence[subprocess.Popen[str]]) -> None:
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


def _end_with_the_first_rank() -> None:
    """Rank 0 holds the other end of the standard input: it is closed when that process ends, however it does."""
    sys.stdin.read()
    time.sleep(GRACE_SECONDS / 2)
    os._exit(1)


def _end_with_the_first_death(processes: Sequence[subprocess.Popen[str]], is_over: threading.Event) -> None:
    """Who waits for a dead rank to join at the start, or in a kernel on a GPU, never hears of it: then this process
    ends from outside."""
    while not is_over.wait(1.0):
        if any(process.poll() for process in processes):
            if not is_over.wait(GRACE_SECONDS):
                print(_IN_VAIN, file=sys.stderr, flush=True)
                os._exit(1)
            return
