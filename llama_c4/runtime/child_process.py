"""Work in a process of its own, which ends with all that it has started, and never outlives this one. No torch."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext, SpawnContext
from typing import Any, TypeVar

T = TypeVar("T")


def in_own_process(function: Callable[..., T], *arguments: Any) -> T | None:
    """What a module's function returns or raises there; None too where it was killed, as for lack of memory it is."""
    process = OwnProcess(partial(_answer, function, arguments))
    try:
        answer = process.receive()
        process.join()
    except EOFError:
        return None
    finally:
        process.end()
    if isinstance(answer, Exception):
        raise answer
    return answer


def _answer(function: Callable[..., Any], arguments: tuple[Any, ...], pipe: Connection) -> None:
    try:
        pipe.send(function(*arguments))
    except Exception as error:
        pipe.send(error)


class OwnProcess:
    """A process and the pipe to it; Ctrl-C does not reach it."""

    def __init__(self, work: Callable[[Connection], None], *, limit: float = 86_400, forks: bool = False) -> None:
        """
        Args:
            work: A module's function or a partial of one; gets the other end of the pipe.
            limit: Seconds that it may be waited for in all.
            forks: Whether it is a fork of a process that has imported torch, which takes seconds.
        """
        context: ForkServerContext | SpawnContext = multiprocessing.get_context("spawn")
        if forks:
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload(["torch._dynamo"])
        self._left = self._limit = limit
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(work, theirs))
        handler = signal.signal(signal.SIGINT, signal.SIG_IGN)  # which is inherited: Ctrl-C is for this process alone
        try:
            self._process.start()
        finally:
            signal.signal(signal.SIGINT, handler)
        theirs.close()

    def send(self, value: object) -> None:
        """Tell it something; where it is gone, `receive` says so."""
        with suppress(OSError):
            self._pipe.send(value)

    def receive(self) -> Any:
        """What it sends next. Raises TimeoutError at its limit, and EOFError where it has ended, which say so."""
        start = time.monotonic()
        if not wait([self._pipe, self._process.sentinel], max(0.0, self._left)):
            raise TimeoutError(f"longer than {self._limit:g} seconds")
        self._left -= time.monotonic() - start
        with suppress(EOFError, OSError):  # no answer, or half of one
            if self._pipe.poll():
                return self._pipe.recv()
        self._process.join()
        raise EOFError(f"its process ended with {self._process.exitcode}")

    def join(self) -> None:
        """Give it ten seconds to clean up behind itself."""
        self._process.join(10)

    def end(self) -> None:
        """End it and all that it has started."""
        assert self._process.pid is not None
        try:
            os.killpg(self._process.pid, signal.SIGKILL)
        except ProcessLookupError:
            self._process.kill()  # where it is so young that it has no group yet
        self._process.join()


def _serve(work: Callable[[Connection], None], pipe: Connection) -> None:
    os.setsid()
    threading.Thread(target=_end_with_parent, daemon=True).start()
    work(pipe)


def _end_with_parent() -> None:
    """The process that has started this one was ended, and could not end this group any more."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os.killpg(0, signal.SIGKILL)
