"""What a stop leaves of a measurement that takes many Hessian products, so that a resumed run goes on inside of it.

A measurement is made of parts. The numbers of finished ones are kept, and of the open one its state: plain values and
tensors in a dict, which the part itself keeps up to date and begins from.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

SearchState = dict[str, Any]
"""From which a part continues; empty before its first step."""


class PartialResult:
    """The parts of one measurement, told apart by names that say all they depend on."""

    def __init__(self) -> None:
        self._done = dict[str, dict[str, float]]()
        self._name, self._state = "", SearchState()

    def numbers(self, name: str, search: Callable[[SearchState], dict[str, float]]) -> dict[str, float]:
        """What a part has found; does what is left of it."""
        if name not in self._done:
            self._done[name] = search(self.state_of(name))
            self._state = {}
        return self._done[name]

    def state_of(self, name: str) -> SearchState:
        """That of the part which is open from now on; what another one has left is dropped."""
        if name != self._name:
            self._name, self._state = name, {}
        return self._state

    def state_dict(self) -> dict[str, Any]:
        """Live tensors."""
        return {"done": dict(self._done), "name": self._name, "standing": dict(self._state)}

    @classmethod
    def from_state(cls, state: dict[str, Any]) -> PartialResult:
        """What `state_dict` gave."""
        found = cls()
        found._done, found._name, found._state = dict(state["done"]), state["name"], dict(state["standing"])
        return found
