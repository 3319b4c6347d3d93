"""Run a function in a child process group that never outlives its parent. Does not import torch."""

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
from typing import Any


def run_in_child_process[T](function: Callable[..., T], *arguments: Any) -> T | None:
    """Call a module-level function in a child process and return its result, or re-raise its exception.

    Returns None if the child was killed, for example by the out-of-memory killer.
    """
    process = ChildProcess(partial(_send_result, function, arguments))
    try:
        result = process.receive()
        process.join()
    except EOFError:
        return None
    finally:
        process.kill()
    if isinstance(result, Exception):
        raise result
    return result


def _send_result(function: Callable[..., Any], arguments: tuple[Any, ...], pipe: Connection) -> None:
    try:
        pipe.send(function(*arguments))
    except Exception as error:
        pipe.send(error)


class ChildProcess:
    """A child process with a pipe to it. The child ignores Ctrl-C."""

    def __init__(
        self, target: Callable[[Connection], None], *, timeout_seconds: float = 86_400, use_forkserver: bool = False
    ) -> None:
        """Start the child process.

        Args:
            target: A module-level function, or a partial of one, that receives the child's end of the pipe.
            timeout_seconds: Limit on the total time that `receive` waits, summed over all calls.
            use_forkserver: Fork from a server that has already imported torch, which saves seconds per child.
        """
        context: ForkServerContext | SpawnContext = multiprocessing.get_context("spawn")
        if use_forkserver:
            context = multiprocessing.get_context("forkserver")
            context.set_forkserver_preload(["torch._dynamo"])
        self._remaining_seconds = self._timeout_seconds = timeout_seconds
        self._pipe, child_pipe = context.Pipe()
        self._process = context.Process(target=_child_main, args=(target, child_pipe))
        previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)  # the child inherits SIG_IGN
        try:
            self._process.start()
        finally:
            signal.signal(signal.SIGINT, previous_handler)
        child_pipe.close()

    def send(self, value: object) -> None:
        """Send a value to the child. If the child has exited, the next `receive` raises."""
        with suppress(OSError):
            self._pipe.send(value)

    def receive(self) -> Any:
        """Return the next value that the child sends.

        Raises:
            TimeoutError: The time limit was reached.
            EOFError: The child has exited.
        """
        start = time.monotonic()
        if not wait([self._pipe, self._process.sentinel], max(0.0, self._remaining_seconds)):
            raise TimeoutError(f"timed out after {self._timeout_seconds:g} seconds")
        self._remaining_seconds -= time.monotonic() - start
        with suppress(EOFError, OSError):  # the message is missing or truncated
            if self._pipe.poll():
                return self._pipe.recv()
        self._process.join()
        raise EOFError(f"the child process exited with code {self._process.exitcode}")

    def join(self) -> None:
        """Wait up to ten seconds for the child to exit cleanly."""
        self._process.join(10)

    def kill(self) -> None:
        """Kill the child's whole process group."""
        assert self._process.pid is not None
        try:
            os.killpg(self._process.pid, signal.SIGKILL)
        except ProcessLookupError:
            self._process.kill()  # the child has not created its process group yet
        self._process.join()


def _child_main(target: Callable[[Connection], None], pipe: Connection) -> None:
    os.setsid()
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    target(pipe)


def _exit_with_parent() -> None:
    """Kill this process group once the parent exits, because a killed parent cannot clean it up."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os.killpg(0, signal.SIGKILL)
