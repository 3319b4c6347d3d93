"""Stop requests, tested with real signals to the test process."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

import pytest

from llama_c4.runtime.stop_signals import STOP_SIGNALS, StopRequest


@pytest.fixture(autouse=True)
def _handlers_as_before() -> Iterator[None]:
    """Restore the signal handlers: subprocesses of later tests would inherit ignored signals."""
    previous = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    yield
    for number, handler in previous.items():
        signal.signal(number, handler)


def send(number: signal.Signals) -> None:
    os.kill(os.getpid(), number)
    time.sleep(0.001)  # the handler runs between two bytecodes


@pytest.mark.parametrize(("number", "exit_code"), [(signal.SIGTERM, 75), (signal.SIGUSR2, 75), (signal.SIGINT, 130)])
def test_a_signal_sets_the_flag_and_nothing_else(number: signal.Signals, exit_code: int) -> None:
    with StopRequest() as stop:
        assert (stop.requested, stop.reason, stop.exit_code) == (False, None, 0)
        send(number)
        assert (stop.requested, stop.reason, stop.exit_code) == (True, number.name, exit_code)


def test_later_signals_are_ignored_and_the_first_is_the_reason() -> None:
    with StopRequest() as stop:
        send(signal.SIGUSR2)
        time.sleep(0.05)
        send(signal.SIGTERM)
        send(signal.SIGTERM)
        send(signal.SIGINT)
        assert (stop.reason, stop.exit_code) == ("SIGUSR2", 75)


def test_a_second_sigint_is_a_keyboard_interrupt() -> None:
    with StopRequest() as stop, pytest.raises(KeyboardInterrupt):
        send(signal.SIGINT)
        assert stop.requested
        send(signal.SIGINT)


def test_previous_handlers_are_restored_after_an_error() -> None:
    received = []
    previous = signal.signal(signal.SIGUSR2, lambda number, frame: received.append(number))
    try:
        with pytest.raises(ValueError, match="inside"), StopRequest():
            send(signal.SIGUSR2)
            raise ValueError("inside")
        assert received == []
        send(signal.SIGUSR2)
        assert received == [signal.SIGUSR2]
    finally:
        signal.signal(signal.SIGUSR2, previous)


def test_deadline_requests_a_stop() -> None:
    now = 100.0
    stop = StopRequest(deadline_seconds=60, clock=lambda: now)
    assert not stop.requested and stop.exit_code == 0
    now = 160.0
    assert (stop.requested, stop.reason, stop.exit_code) == (True, "deadline of 60 seconds", 75)


def test_signal_takes_precedence_over_deadline_as_reason() -> None:
    with StopRequest(deadline_seconds=0) as stop:
        assert stop.reason == "deadline of 0 seconds"
        send(signal.SIGINT)
        assert (stop.reason, stop.exit_code) == ("SIGINT", 130)


def test_outside_of_the_main_thread_only_the_deadline_counts() -> None:
    seen = []

    def work() -> None:
        with StopRequest(deadline_seconds=0) as stop:
            seen.append(stop.requested)

    before = signal.getsignal(signal.SIGTERM)
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert seen == [True] and signal.getsignal(signal.SIGTERM) is before


@pytest.mark.slow
def test_repeated_sigterm_does_not_change_the_exit_code() -> None:
    code = (
        "import sys, time\nfrom llama_c4.runtime.stop_signals import StopRequest\n"
        "with StopRequest() as stop:\n    print('ready', flush=True)\n"
        "    while not stop.requested: time.sleep(0.005)\ntime.sleep(0.3)\nsys.exit(stop.exit_code)"
    )
    process = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None and process.stdout.readline() == "ready\n"
    process.terminate()
    time.sleep(0.05)
    process.terminate()
    assert process.wait() == 75
