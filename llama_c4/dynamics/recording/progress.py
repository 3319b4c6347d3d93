"""Progress messages for long measurements."""

from __future__ import annotations

import time
from collections.abc import Callable

from llama_c4.config.formatting import format_duration

FIRST_SECONDS, NEXT_SECONDS = 10.0, 60.0
"""Seconds until the first progress message, and seconds between later messages."""


class MeasurementProgress:
    """Step counter that logs progress periodically. Short measurements log nothing."""

    def __init__(self, log: Callable[[str], None], *, clock: Callable[[], float] = time.monotonic) -> None:
        self._log, self._clock = log, clock
        self.begin("")

    def begin(self, label: str, *, steps: int | None = None) -> None:
        """Start a new measurement. `steps` is the total number of steps, if known."""
        self._label, self._total, self._done = label, steps, 0
        self._start_time = self._clock()
        self._next_log_time = self._start_time + FIRST_SECONDS

    def step(self) -> None:
        """Count the start of a step, and log progress if a message is due."""
        now = self._clock()
        if now >= self._next_log_time:
            self._next_log_time = now + NEXT_SECONDS
            self._log(f"measuring {self._label}: {self._format_progress(now - self._start_time)}")
        self._done += 1

    def _format_progress(self, seconds: float) -> str:
        if self._total is None or not self._done:
            return f"{self._done} steps in {format_duration(seconds)}"
        remaining = seconds / self._done * (self._total - self._done)
        return f"{self._done} of {self._total} steps in {format_duration(seconds)}, {format_duration(remaining)} left"
