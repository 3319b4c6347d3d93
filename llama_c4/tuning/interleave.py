"""Candidates take turns, each in a process of its own: A B C A B C …

An allocator or a compiler belongs to a process, and the speed of a shared machine drifts. So all candidates are built
and warmed up first, then every round touches all of them, and ratios are taken round by round. A card is nobody else's
and has one memory: there a candidate has all of its turns before the next one starts. No torch in this process.
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import statistics
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, TypeVar, final

from llama_c4.runtime.child_process import OwnProcess

T = TypeVar("T")
Result = dict[str, Any]
"""`status` is `measured`, `time_out`, `killed` or what `failure_class` says; without `measured` there is a `reason`."""


@final
class Turns:
    """The candidate's side."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    def wait(self, device: str = "cpu") -> None:
        """Say that all is ready, or that a turn is over, and wait for the next one."""
        self._pipe.send(device)
        self._pipe.recv()


Candidate = Callable[[Turns], Result]
"""Builds itself, waits for each of its turns, and returns what it measured; a module's function or a partial of one, as
it is sent to its process."""


def take_turns(
    candidates: Mapping[str, Candidate], *, limit_seconds: float = 86_400, forks: bool = True
) -> dict[str, Result]:
    """Measure candidates; one that fails drops out, and the others go on.

    Args:
        candidates: Name → candidate.
        limit_seconds: A candidate that takes longer, turns of others not counted, is ended.
        forks: Their processes are forks of one that has imported torch, which takes seconds. CUDA does not outlive a
            fork, and a fork has less memory to its name than a process of its own making.
    Returns:
        Name → result, in the same order. No process is left, whatever happened.
    """
    results: dict[str, Result] = {}
    running: dict[str, OwnProcess] = {}

    def note(name: str, told: Result | str) -> None:
        if isinstance(told, dict):
            results[name] = told
            running.pop(name).end()  # at once: it would take cores and memory from the others

    try:
        for name, candidate in candidates.items():
            process = running[name] = OwnProcess(partial(_measure, candidate), limit=limit_seconds, forks=forks)
            told = _told(process)
            while isinstance(told, str) and told != "cpu":
                told = _turn(process)
            note(name, told)
        while running:
            for name, process in list(running.items()):
                note(name, _turn(process))
    finally:
        for process in running.values():
            process.end()
    return {name: results[name] for name in candidates}


def take_turns_after(first: Candidate, candidates: Mapping[str, Candidate]) -> dict[str, Result]:
    """As `take_turns`, behind a process that writes what all need. Where it fails, its result is the only one."""
    results = take_turns({"preparation": first})
    return take_turns(candidates) if results["preparation"]["status"] == "measured" else results


def take_fresh_turns(candidates: Mapping[str, Candidate], *, rounds: int) -> dict[str, Result]:
    """As `take_turns`, but every turn has a new process, whose end is the end of the turn: candidates do not wait.

    Returns:
        Name → result, in which whatever was measured is a list with an entry for each round.
    """
    results: dict[str, Result] = {name: {"status": "measured"} for name in candidates}
    for _ in range(rounds):
        sound = {name: candidates[name] for name, result in results.items() if result["status"] == "measured"}
        for name, found in take_turns(sound).items():
            if found["status"] != "measured":
                results[name] = found
                continue
            for key in found.keys() - {"status"}:
                results[name].setdefault(key, []).append(found[key])
    return results


def take_turns_here(takers: Mapping[str, Callable[[], T]], *, rounds: int, warmup: int) -> dict[str, list[T]]:
    """What every taker gives in each counted round, all in this process: for differences of a percent.

    Every other round goes backwards, since who comes first may have the warmer cache.
    """
    found: dict[str, list[T]] = {name: [] for name in takers}
    for number in range(warmup + rounds):
        for name in list(takers) if number % 2 else list(takers)[::-1]:
            found[name].append(takers[name]())
    return {name: values[warmup:] for name, values in found.items()}


def timed_updates(turns: Turns, update: Callable[[], tuple[float, float]], *, rounds: int, warmup: int) -> Result:
    """One update a turn.

    Args:
        turns: Of the candidate.
        update: Gives the seconds that count, and a number in which all candidates agree, such as the loss.
        rounds: Counted updates.
        warmup: Updates before them.
    """
    found = []
    for _ in range(warmup + rounds):
        turns.wait()
        found.append(update())
    return result_of_updates(found, warmup=warmup)


def result_of_updates(updates: Sequence[tuple[float, float]], *, warmup: int) -> Result:
    """`seconds` of the counted updates, `values` of all, and the `peak_bytes` of this process."""
    import torch

    from llama_c4.runtime.hardware.memory import peak_memory_bytes

    # ru_maxrss would start from that of the process which this one was forked from.
    seconds, values = ([pair[k] for pair in updates] for k in range(2))
    return {"seconds": seconds[warmup:], "values": values, "peak_bytes": peak_memory_bytes(torch.device("cpu")) or 0}


def median_ratio(these: Sequence[float], those: Sequence[float]) -> float:
    """How many times those the first are: the median of the ratios round by round."""
    return statistics.median(this / that for this, that in zip(these, those, strict=True))


def cpu_seconds() -> float:
    """Of this process and of those that it has started and seen end."""
    both = (resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in both)


def _turn(process: OwnProcess) -> Result | str:
    """Let it go on, and listen."""
    process.send(None)
    return _told(process)


def _told(process: OwnProcess) -> Result | str:
    """The device on which a candidate waits for its next turn, its result, or what has become of it."""
    try:
        told = process.receive()
    except (TimeoutError, EOFError) as error:
        return {"status": "killed" if isinstance(error, EOFError) else "time_out", "reason": str(error)}
    if isinstance(told, dict):
        process.join()
    return told


def _measure(candidate: Candidate, pipe: Connection) -> None:
    multiprocessing.set_start_method(None, force=True)  # as in a process that nobody forked
    os.dup2(2, 1)  # what libraries print does not belong among the results
    try:
        result = {"status": "measured", **candidate(Turns(pipe))}
    except Exception as error:  # every failure is a result here, with its class
        lines = str(error).strip().splitlines() or [type(error).__name__]
        result = {"status": failure_class(error), "reason": lines[0]}
        if result["status"] == "error":
            traceback.print_exc()
    pipe.send(result)


def failure_class(error: BaseException) -> str:
    """What kept a candidate from its result: settings, device_memory, host_memory, compiler, not_finite, a library that
    is `missing`, or error."""
    import torch

    from llama_c4.config.errors import DivergedError, UserError
    from llama_c4.runtime.compilation import is_of_compiler

    said = str(error)
    # Drivers and libraries have errors of their own for a full device.
    is_full = "CUDA error: out of memory" in said or "CUBLAS_STATUS_ALLOC_FAILED" in said
    if is_full or isinstance(error, torch.OutOfMemoryError):
        return "device_memory"
    if isinstance(error, MemoryError) or "DefaultCPUAllocator" in said:
        return "host_memory"
    if isinstance(error, DivergedError):
        return "not_finite"
    if is_of_compiler(error):
        return "compiler"
    if isinstance(error, ModuleNotFoundError):
        return "missing"
    return "settings" if isinstance(error, UserError) else "error"
