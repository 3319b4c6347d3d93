"""Measure the communication of training: bytes sent per worker, and time spent waiting for other ranks.

The byte count follows from the algorithm, so it is the same in a simulation and for any placement of workers on ranks.
It includes only the parameters or gradients that an update exchanges.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch


@dataclass(frozen=True)
class Communication:
    """The communication of one update."""

    bytes_sent: float
    """Bytes that a worker sent, averaged over the workers."""
    pop_wait_seconds: Callable[[], float]
    """Returns this rank's waiting time since the previous call. May synchronize with the device."""


class CommunicationCounter:
    """Collects an engine's communication until the end of the update.

    Attributes:
        bytes_sent: Bytes per worker in the current update. Engines add to it.
    """

    def __init__(self, device: torch.device) -> None:
        self.bytes_sent = 0.0
        self._wait_seconds = 0.0
        self._is_cuda = device.type == "cuda"
        self._events: deque[tuple[torch.cuda.Event, torch.cuda.Event]] = deque()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the enclosed code, a blocking collective or `Work.wait()`, as waiting time."""
        stop = self.start_waiting()
        yield
        stop()

    def start_waiting(self) -> Callable[[], None]:
        """Start a wait, and return the function that ends it.

        NCCL makes the current stream wait, not the host, so on a GPU the time is measured with CUDA events.
        """
        if not self._is_cuda:
            start = time.perf_counter()

            def stop_clock() -> None:
                self._wait_seconds += time.perf_counter() - start

            return stop_clock

        first = torch.cuda.Event(enable_timing=True)
        last = torch.cuda.Event(enable_timing=True)
        first.record()

        def stop_events() -> None:
            last.record()
            self._events.append((first, last))
            self._read_events(block=False)

        return stop_events

    def finish_update(self) -> Communication:
        """Return the communication of the update that just ended, and reset the byte count."""
        bytes_sent = self.bytes_sent
        self.bytes_sent = 0.0
        return Communication(bytes_sent, self._pop_wait_seconds)

    def _pop_wait_seconds(self) -> float:
        self._read_events(block=True)
        seconds = self._wait_seconds
        self._wait_seconds = 0.0
        return seconds

    def _read_events(self, *, block: bool) -> None:
        while self._events:
            first, last = self._events[0]
            if not block and not last.query():  # the GPU is still in this wait
                return
            self._events.popleft()
            last.synchronize()
            self._wait_seconds += first.elapsed_time(last) / 1000
