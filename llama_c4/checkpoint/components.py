"""The parts of a run that its states hold: taken together for a state, and given back from one."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

from llama_c4.checkpoint.format import State
from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.seeding import restore_rng_state, rng_state

RNG_PART = "rng"
OBSERVER = "observer."
"""Begins the names of parts that a state may lack."""


class Stateful(Protocol):
    """A part of a run that is saved and restored."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any], /) -> None: ...


class Parts:
    """Everything that a run continues from. The random number generators are a part of their own, `rng`."""

    def __init__(self, parts: Mapping[str, Stateful], observers: Mapping[str, Stateful] | None = None) -> None:
        """
        Args:
            parts: Name → part, restored in this order, and before the generators, since restoring may draw numbers.
            observers: Name → part that only observes: what it observes may change between two starts, so a state
                without it is good, and so is one with others.
        """
        observers = observers or {}
        if RNG_PART in parts or {RNG_PART, *parts} & observers.keys():
            raise ValueError(f"the part {RNG_PART!r} has its name already, and names are given once")
        self._parts, self._observers = dict(parts), {f"{OBSERVER}{name}": part for name, part in observers.items()}

    def collect(self) -> dict[str, Any]:
        """Name → state, with the live tensors."""
        parts = self._parts | self._observers
        return {name: part.state_dict() for name, part in parts.items()} | {RNG_PART: rng_state()}

    def restore(self, path: Path, state: State) -> None:
        """Take over the state that was read from a file.

        Raises:
            CheckpointError: It has other parts, or one of them refuses its own.
        """
        expected, found = {*self._parts, RNG_PART}, {name for name in state.parts if not name.startswith(OBSERVER)}
        if expected != found:
            raise CheckpointError(f"{path}: holds the parts {sorted(found)}, this run has {sorted(expected)}")
        for name, part in self._parts.items():
            part.load_state_dict(state.parts[name])
        for name in self._observers.keys() & state.parts.keys():
            self._observers[name].load_state_dict(state.parts[name])
        restore_rng_state(state.parts[RNG_PART])
