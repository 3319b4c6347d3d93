"""Interleaved benchmarking: candidates run in separate processes and take turns, A B C A B C ….

A candidate is one implementation or configuration under test, and a turn is one timed piece of its work. Separate
processes isolate allocators and compiler state. Interleaving cancels the speed drift of a shared machine: all
candidates are built and warmed up first, each round gives every candidate one turn, and ratios are computed per round.
GPU candidates are not interleaved, because a GPU has no competing load and its memory is limited: each runs all its
turns before the next candidate starts. The parent process does not import torch.
"""

import multiprocessing
import os
import resource
import statistics
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, final

lazy import torch

from llama_c4.runtime.child_process import ChildProcess
lazy from llama_c4.config.errors import DivergedError, UserError
lazy from llama_c4.runtime.compilation import is_compiler_error
lazy from llama_c4.runtime.hardware.memory import read_peak_memory

Result = dict[str, Any]
"""Result of a candidate. `status` is `measured`, `time_out`, `killed` or a value from `classify_failure`. Any status
other than `measured` comes with a `reason`.
"""


@final
class Turns:
    """Handle with which a candidate's process waits for its turns."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    def wait(self, device: str = "cpu") -> None:
        """Signal that setup or the previous turn is finished, and block until the next turn."""
        self._pipe.send(device)
        self._pipe.recv()


Candidate = Callable[[Turns], Result]
"""Function that sets itself up, waits for each turn and returns its measurements. It is pickled, so it must be a
module-level function or a partial of one.
"""


def run_interleaved(
    candidates: Mapping[str, Candidate], *, limit_seconds: float = 86_400, forks: bool = True
) -> dict[str, Result]:
    """Measure candidates in interleaved turns. A failed candidate drops out and the others continue.

    Args:
        candidates: Candidates by name.
        limit_seconds: Time limit per candidate, excluding the turns of the others.
        forks: Fork the candidates from a process that has already imported torch, which saves seconds each. CUDA does
            not survive a fork, and a forked process reports less memory than a spawned one.

    Returns:
        Results by name, in the same order. All child processes have exited, even after an error.
    """
    results: dict[str, Result] = {}
    running: dict[str, ChildProcess] = {}

    def finish_if_done(name: str, message: Result | str) -> None:
        if isinstance(message, dict):
            results[name] = message
            running.pop(name).kill()  # free its cores and memory immediately

    try:
        for name, candidate in candidates.items():
            process = ChildProcess(
                partial(_run_candidate, candidate), timeout_seconds=limit_seconds, use_forkserver=forks
            )
            running[name] = process
            message = _receive(process)
            while isinstance(message, str) and message != "cpu":  # a GPU candidate takes all its turns now
                message = _run_turn(process)
            finish_if_done(name, message)

        while running:
            for name, process in list(running.items()):
                finish_if_done(name, _run_turn(process))
    finally:
        for process in running.values():
            process.kill()
    return {name: results[name] for name in candidates}


def run_interleaved_after(setup: Candidate, candidates: Mapping[str, Candidate]) -> dict[str, Result]:
    """Run a setup process, then `run_interleaved`. If the setup fails, return only its result."""
    results = run_interleaved({"preparation": setup})
    if results["preparation"]["status"] != "measured":
        return results
    return run_interleaved(candidates)


def run_interleaved_fresh(candidates: Mapping[str, Candidate], *, rounds: int) -> dict[str, Result]:
    """Measure candidates like `run_interleaved`, but in a new process for every turn. They must not call `Turns.wait`.

    Returns:
        Results by name. Each measured value is a list with one entry per round.
    """
    results: dict[str, Result] = {name: {"status": "measured"} for name in candidates}
    for _ in range(rounds):
        active = {name: candidates[name] for name, result in results.items() if result["status"] == "measured"}
        for name, round_result in run_interleaved(active).items():
            if round_result["status"] != "measured":
                results[name] = round_result
                continue
            for key in round_result.keys() - {"status"}:
                results[name].setdefault(key, []).append(round_result[key])
    return results


def run_interleaved_in_process[T](
    functions: Mapping[str, Callable[[], T]], *, rounds: int, warmup: int
) -> dict[str, list[T]]:
    """Interleave functions within this process, to resolve differences of about 1%.

    The order is reversed in alternate rounds, because position affects how warm the caches are.

    Returns:
        Each function's return values, for the rounds after the warm-up.
    """
    samples: dict[str, list[T]] = {name: [] for name in functions}
    for round_index in range(warmup + rounds):
        names = list(functions)
        if round_index % 2 == 0:
            names.reverse()
        for name in names:
            samples[name].append(functions[name]())
    return {name: values[warmup:] for name, values in samples.items()}


def time_call[T](function: Callable[[], T], *, clock: Callable[[], float] = time.process_time) -> tuple[float, T]:
    """Call a function, and return its duration in seconds (by default of CPU time) and its result."""
    start = clock()
    result = function()
    return clock() - start, result


def time_updates(turns: Turns, update: Callable[[], tuple[float, float]], *, rounds: int, warmup: int) -> Result:
    """Run and time one update per turn.

    Args:
        turns: Blocks until the candidate may run its next update.
        update: Returns the measured seconds and a check value that all candidates should agree on, such as the loss.
        rounds: Number of timed updates.
        warmup: Number of untimed updates before them.
    """
    samples = []
    for _ in range(warmup + rounds):
        turns.wait()
        samples.append(update())
    return summarize_updates(samples, warmup=warmup)


def summarize_updates(updates: Sequence[tuple[float, float]], *, warmup: int) -> Result:
    """Return the `seconds` after the warm-up, the check `values` of all updates, and the process's `peak_bytes`."""
    seconds = [duration for duration, _ in updates]
    values = [value for _, value in updates]
    # ru_maxrss would include the peak of the process that this one was forked from.
    peak_bytes = read_peak_memory(torch.device("cpu")) or 0
    return {"seconds": seconds[warmup:], "values": values, "peak_bytes": peak_bytes}


def median_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> float:
    """Compute the median of the per-round ratios."""
    return statistics.median(
        numerator / denominator for numerator, denominator in zip(numerators, denominators, strict=True)
    )


def cpu_seconds() -> float:
    """Return the CPU time of this process and its terminated children."""
    usages = (resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _run_turn(process: ChildProcess) -> Result | str:
    """Start the candidate's next turn and wait for its reply."""
    process.send(None)
    return _receive(process)


def _receive(process: ChildProcess) -> Result | str:
    """Receive the candidate's device type if it is waiting for a turn, or else its result or failure."""
    try:
        message = process.receive()
    except EOFError as error:
        return {"status": "killed", "reason": str(error)}
    except TimeoutError as error:
        return {"status": "time_out", "reason": str(error)}
    if isinstance(message, dict):
        process.join()
    return message


def _run_candidate(candidate: Candidate, pipe: Connection) -> None:
    multiprocessing.set_start_method(None, force=True)  # reset to the default of a fresh process
    os.dup2(2, 1)  # keep library output out of the results on stdout
    try:
        result = {"status": "measured", **candidate(Turns(pipe))}
    except Exception as error:  # report every failure as a result
        lines = str(error).strip().splitlines() or [type(error).__name__]
        result = {"status": classify_failure(error), "reason": lines[0]}
        if result["status"] == "error":
            traceback.print_exc()
    pipe.send(result)


def classify_failure(error: BaseException) -> str:
    """Return the result status for an error.

    The status is `settings` (invalid config or input), `device_memory`, `host_memory`, `compiler`, `not_finite`
    (training diverged), `missing` (a library is not installed) or `error` (anything else).
    """
    message = str(error)
    # Drivers and libraries raise their own out-of-memory errors.
    is_out_of_memory = "CUDA error: out of memory" in message or "CUBLAS_STATUS_ALLOC_FAILED" in message
    if is_out_of_memory or isinstance(error, torch.OutOfMemoryError):
        return "device_memory"
    if isinstance(error, MemoryError) or "DefaultCPUAllocator" in message:
        return "host_memory"
    if isinstance(error, DivergedError):
        return "not_finite"
    if is_compiler_error(error):
        return "compiler"
    if isinstance(error, ModuleNotFoundError):
        return "missing"
    return "settings" if isinstance(error, UserError) else "error"
