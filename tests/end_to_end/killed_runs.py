"""Train one run that is killed repeatedly, and an uninterrupted reference run.

    python -m tests.end_to_end.killed_runs KILLS OVERRIDE…

Every attempt is forked from this warmed-up process, so it pays no import cost. A CPU-time timer sends SIGKILL, which
makes the kills independent of machine load. One kill in five hits startup. The others hit training, shortly after a
uniformly drawn number of stop polls. Polls are unevenly spaced and times vary, so an attempt may get further than
planned. It then dies in the last update, so that only the attempt after all kills finishes the run.
"""

import ctypes
import gc
import os
import random
import signal
import sys
import time
from collections.abc import Sequence
from typing import final

from llama_c4.run.checks.estimate import build_run_plan
from llama_c4.run.compose import compose_config
from llama_c4.run.train import run_training
from llama_c4.training_plan import Progress, Update

CPU_TIME_OF_PROCESS = 2  # CLOCK_PROCESS_CPUTIME_ID
SHARE = 0.6
"""Expected fraction of the run that is trained between kills. Each kill loses some of that work."""


class SignalEvent(ctypes.Structure):
    """`struct sigevent` of Linux."""

    _fields_ = [
        ("value", ctypes.c_void_p),
        ("signal", ctypes.c_int),
        ("how", ctypes.c_int),
        ("rest", ctypes.c_char * 48),
    ]


def die_after(seconds: float) -> None:
    """Have the kernel kill this process after `seconds` of CPU time."""
    system, timer = ctypes.CDLL(None), ctypes.c_void_p()
    event = SignalEvent(None, signal.SIGKILL, 0)
    assert system.timer_create(CPU_TIME_OF_PROCESS, ctypes.byref(event), ctypes.byref(timer)) == 0
    moment = (ctypes.c_long * 4)(0, 0, int(seconds), 1 + int(seconds % 1 * 1e9))  # no interval; seconds, nanoseconds
    assert system.timer_settime(timer, 0, moment, None) == 0


def die_in_update(number: int) -> None:
    """Kill this process just before it counts an update as finished."""
    finish = Progress.finish

    def finish_or_die(progress: Progress, update: Update) -> None:
        if update.number == number:
            os.kill(os.getpid(), signal.SIGKILL)
        finish(progress, update)

    Progress.finish = finish_or_die


@final
class PollCounter:
    """A stop request that never fires. It counts polls, and poll number `last` starts a kill timer of `seconds`."""

    exit_code, reason = 0, None

    def __init__(self, last: int | None = None, seconds: float = 0.0) -> None:
        self.asked, self._last, self._seconds = 0, last, seconds

    @property
    def requested(self) -> bool:
        self.asked += 1
        if self.asked == self._last:
            die_after(self._seconds)
        return False


def time_run(overrides: Sequence[str]) -> tuple[float, int]:
    """Train a run in this process and return its CPU seconds and its number of stop polls."""
    start, polls = time.process_time(), PollCounter()
    assert run_training(compose_config(overrides), stop=polls) == 0
    return time.process_time() - start, polls.asked


def main(kills: int, overrides: Sequence[str]) -> None:
    short = [*overrides, "training.total_updates=1", "training.epoch_updates=1"]
    time_run([*short, "run.name=first"])
    start, _ = time_run([*short, "run.name=second"])
    seconds, polls = time_run([*overrides, "run.name=whole"])
    seconds_per_poll = max(seconds - start, 0) / polls
    rng, config = random.Random(kills), compose_config(overrides)
    last_update = build_run_plan(config).num_updates
    gc.freeze()  # a full collection would make an attempt copy all pages of this process
    for number in range(kills):
        is_starting = number % 5 == 0
        moment = rng.uniform(0, start if is_starting else 2 * seconds_per_poll)
        killer = None if is_starting else PollCounter(rng.randint(1, round(2 * SHARE * polls / kills)), moment)
        if (pid := os.fork()) == 0:
            die_in_update(last_update)
            if is_starting:
                die_after(moment)
            os._exit(run_training(config, stop=killer))
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL
    assert run_training(config) == 0


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
