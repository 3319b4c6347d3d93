"""Progress of a long measurement: the state from which an interrupted run resumes it, and progress messages.

A measurement consists of several searches: iterative computations such as a Lanczos run. We store the results of the
finished searches and the state of the active search. That state is a dict of plain values and tensors, which the search
updates in place and resumes from.
"""

import time
from collections.abc import Callable
from typing import Any

from llama_c4.config.formatting import format_duration

ResumeState = dict[str, Any]
"""State from which an iterative computation resumes; empty before its first step."""
FIRST_SECONDS, NEXT_SECONDS = 10.0, 60.0
"""Seconds until the first progress message, and seconds between later messages."""


class PartialResult:
    """Cache of one measurement's searches. Each name must encode everything that the search's result depends on."""

    def __init__(self) -> None:
        self._done: dict[str, dict[str, float]] = {}
        self._name = ""  # of the active search
        self._state: ResumeState = {}

    def get_or_compute(self, name: str, search: Callable[[ResumeState], dict[str, float]]) -> dict[str, float]:
        """Return the cached result of a search, running or resuming the search if it is unfinished."""
        if name not in self._done:
            self._done[name] = search(self.get_search_state(name))
            self._state = {}
        return self._done[name]

    def get_search_state(self, name: str) -> ResumeState:
        """Make the named search active and return its state. Any other search's state is discarded."""
        if name != self._name:
            self._name, self._state = name, {}
        return self._state

    def state_dict(self) -> dict[str, Any]:
        """Return the finished results ("done") and the active search's state ("standing"). Tensors are not copied."""
        return {"done": dict(self._done), "name": self._name, "standing": dict(self._state)}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> PartialResult:
        """Rebuild a partial result from `state_dict`."""
        result = cls()
        result._done = dict(state["done"])
        result._name = state["name"]
        result._state = dict(state["standing"])
        return result


class MeasurementProgress:
    """Step counter that logs progress periodically. Short measurements log nothing."""

    def __init__(self, log: Callable[[str], None], *, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock = clock
        self.begin("")

    def begin(self, label: str, *, steps: int | None = None) -> None:
        """Start a new measurement. `steps` is the total number of steps, if known."""
        self._label = label
        self._total = steps
        self._done = 0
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
