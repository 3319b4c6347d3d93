"""What people are told while they wait for a measurement."""

from __future__ import annotations

import time
from collections.abc import Callable

from llama_c4.config.formatting import duration

FIRST_SECONDS, NEXT_SECONDS = 10.0, 60.0
"""After which the first line comes, and each further one."""


class MeasurementProgress:
    """Counts the steps of a measurement, and says now and then how many are done. A short one passes in silence."""

    def __init__(self, tell: Callable[[str], None], *, clock: Callable[[], float] = time.monotonic) -> None:
        self._tell, self._clock = tell, clock
        self.begin("")

    def begin(self, what: str, *, steps: int | None = None) -> None:
        """A measurement begins, of so many steps where that is known."""
        self._what, self._total, self._done = what, steps, 0
        self._begun = self._clock()
        self._next = self._begun + FIRST_SECONDS

    def step(self) -> None:
        """Its next step begins."""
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
