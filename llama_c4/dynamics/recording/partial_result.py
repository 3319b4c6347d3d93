"""Progress of a measurement with many Hessian-vector products, so that an interrupted run resumes mid-measurement.

A measurement consists of several searches: iterative computations such as a Lanczos run. We store the results of the
finished searches and the state of the active search. That state is a dict of plain values and tensors, which the search
updates in place and resumes from.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

ResumeState = dict[str, Any]
"""State from which an iterative computation resumes; empty before its first step."""


class PartialResult:
    """Cache of one measurement's searches. Each name must encode everything that the search's result depends on."""

    def __init__(self) -> None:
        self._done = dict[str, dict[str, float]]()
        self._name, self._state = "", ResumeState()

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
        result._done, result._name, result._state = dict(state["done"]), state["name"], dict(state["standing"])
        return result
