"""Graceful stopping on a signal or a deadline. The signal handler only sets a flag, which the training loop polls."""

import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Protocol

STOP_SIGNALS = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGUSR2") if hasattr(signal, name))
EXIT_STOPPED = 75
"""EX_TEMPFAIL: the run stopped at a checkpoint, and the same command resumes it."""
EXIT_INTERRUPTED = 130
"""Exit code of a run stopped by SIGINT, following the shell convention."""
STOP_EXIT_CODES = (EXIT_STOPPED, EXIT_INTERRUPTED)


class Stopped(Exception):
    """A stop request interrupted a computation, such as an evaluation. The computation is repeated after resuming."""


class Stop(Protocol):
    """A stop flag that is polled between steps, such as `StopRequest`."""

    @property
    def requested(self) -> bool: ...
    @property
    def reason(self) -> str | None: ...
    @property
    def exit_code(self) -> int: ...


class StopRequest:
    """A stop flag that is set by a signal, a deadline or `cancel`.

    As a context manager, it handles SIGTERM, SIGINT and SIGUSR2 and restores the previous handlers on exit. The first
    signal becomes the reason. Later signals are ignored, except that a second SIGINT raises KeyboardInterrupt for an
    immediate exit. Outside the main thread no handlers can be installed, so only the deadline applies.

    Nested requests share a signal: the inner flag starts out set if the outer flag is, and sets it on exit. They find
    each other through the installed handlers, so nothing is remembered after the outermost request has ended.

    Attributes:
        poll: Called whenever `requested` is read, so that it can `cancel` in the middle of a long update.
        cancelled_by: The reason given to `cancel`, here or in a nested request that has ended.
    """

    def __init__(self, *, deadline_seconds: float | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        """Start the deadline timer.

        Args:
            deadline_seconds: Request a stop this many seconds from now. None disables the deadline.
            clock: A monotonic clock, in seconds.
        """
        self.poll: Callable[[], None] = lambda: None
        self.cancelled_by: str | None = None
        self._cancel_code = 0
        self._clock = clock
        self._deadline = None if deadline_seconds is None else clock() + deadline_seconds
        self._deadline_seconds = deadline_seconds
        self._signal: signal.Signals | None = None
        self._interrupts = 0
        self._is_left_over = False
        self._previous_handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> StopRequest:
        if threading.current_thread() is threading.main_thread():
            self._previous_handlers = {number: signal.signal(number, self._handle) for number in STOP_SIGNALS}
        outer = _find_request(self._previous_handlers.values())
        if outer is not None and self._signal is None:
            self._signal = outer._signal
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._previous_handlers.items():
            # None means that C code installed the handler, which Python cannot restore.
            previous = signal.SIG_DFL if handler is None else handler
            # Schedulers send their signal more than once. A repeat must not kill the process during shutdown, which
            # would hide the exit code.
            is_repeated = self._signal == number and previous == signal.SIG_DFL
            signal.signal(number, signal.SIG_IGN if is_repeated else previous)
        outer = _find_request(self._previous_handlers.values())
        if outer is not None and self._signal is not None:
            outer._signal = self._signal
            outer._is_left_over = True
        if outer is not None and self.cancelled_by:
            outer.cancelled_by = self.cancelled_by
        self._previous_handlers = {}

    def cancel(self, reason: str, exit_code: int) -> None:
        """Request a stop after which no launcher restarts the job. Unlike a signal, it does not set an outer flag."""
        self.cancelled_by = reason
        self._cancel_code = exit_code

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self._signal is None:
            self._signal = signal.Signals(number)
        if number == signal.SIGINT:
            self._interrupts += 1
            if self._interrupts > 1:
                raise KeyboardInterrupt

    @property
    def requested(self) -> bool:
        """True from the first signal or `cancel` on, or once the deadline has passed."""
        self.poll()
        return self.reason is not None

    @property
    def reason(self) -> str | None:
        """The reason for `cancel`, the signal's name or a description of the deadline; None without a request."""
        if self._cancel_code:
            return self.cancelled_by
        if self._signal is not None:
            return self._signal.name
        if self._deadline is not None and self._clock() >= self._deadline:
            return f"deadline of {self._deadline_seconds:g} seconds"
        return None

    @property
    def exit_code(self) -> int:
        """0 without a request, the code given to `cancel`, `EXIT_INTERRUPTED` after SIGINT, or else `EXIT_STOPPED`."""
        if self.reason is None:
            return 0
        if self._cancel_code:
            return self._cancel_code
        return EXIT_INTERRUPTED if self._signal == signal.SIGINT else EXIT_STOPPED


class _ExitRequest(StopRequest):
    """A stop request that also interrupts the code under it; see `exit_on_stop_signal`."""

    def _handle(self, number: int, frame: FrameType | None) -> None:
        is_repeated = self.requested
        super()._handle(number, frame)
        if number == signal.SIGINT:
            raise KeyboardInterrupt
        if not is_repeated:
            raise SystemExit(EXIT_STOPPED)


@contextmanager
def exit_on_stop_signal() -> Iterator[None]:
    """Exit with `EXIT_STOPPED` on SIGTERM or SIGUSR2, by raising SystemExit so that the block can save its progress.

    Use this for work that cannot poll a stop flag, and around a sequence of runs, which then share one flag. If an
    enclosing `StopRequest` has caught a signal, exit immediately. Repeated signals are ignored, but SIGINT always
    raises KeyboardInterrupt.
    """
    with _ExitRequest() as request:
        if request.requested:
            raise SystemExit(request.exit_code)
        yield


def get_leftover_stop_code() -> int:
    """Return the exit code for a signal that an earlier run has left to the enclosing `StopRequest`, or 0."""
    request = _find_request(map(signal.getsignal, STOP_SIGNALS))
    if request is None or not request._is_left_over:
        return 0
    return request.exit_code


def _find_request(handlers: Iterable[object]) -> StopRequest | None:
    """Find the `StopRequest` that has installed one of these signal handlers."""
    for handler in handlers:
        owner = getattr(handler, "__self__", None)  # the object of a handler that is a bound method
        if isinstance(owner, StopRequest):
            return owner
    return None
