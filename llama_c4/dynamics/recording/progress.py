"""Progress messages for long measurements."""

from __future__ import annotations

import time
from collections.abc import Callable

from llama_c4.config.formatting import duration

FIRST_SECONDS, NEXT_SECONDS = 10.0, 60.0
"""Delay before the first progress message, and the interval between later messages."""


class MeasurementProgress:
    """Step counter that logs progress periodically. Short measurements log nothing."""

    def __init__(self, log: Callable[[str], None], *, clock: Callable[[], float] = time.monotonic) -> None:
        self._tell, self._clock = log, clock
        self.begin("")

    def begin(self, label: str, *, steps: int | None = None) -> None:
        """Start a new measurement. `steps` is the total number of steps, if known."""
        self._what, self._total, self._done = label, steps, 0
        self._begun = self._clock()
        self._next = self._begun + FIRST_SECONDS

    def step(self) -> None:
        """Count the start of a step, and log progress if a message is due."""
        now = self._clock()
        if now >= self._next:
            self._next = now + NEXT_SECONDS
            self._tell(f"measuring {self._what}: {self._count(now - self._begun)}")
        self._done += 1

    def _count(self, seconds: float) -> str:
        if self._total is None or not self._done:
            return f"{self._done} steps in {duration(seconds)}"
        left = seconds / self._done * (self._total - self._done)
        return f"{self._done} of {self._total} steps in {duration(seconds)}, {duration(left)} left"
