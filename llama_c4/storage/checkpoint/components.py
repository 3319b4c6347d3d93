"""The stateful components of a run: collect their state dicts for a checkpoint, and restore them from one."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol

from llama_c4.config.errors import CheckpointError
from llama_c4.runtime.seeding import get_rng_state, restore_rng_state
from llama_c4.storage.checkpoint.format import Checkpoint

RNG_KEY = "rng"
CALLBACKS_COMPONENT = "callbacks"
"""The name of the callbacks' state in a checkpoint."""
OBSERVER_PREFIX = "observer."
"""Name prefix of the observers: components that only take measurements, and are optional in a checkpoint."""


class Stateful(Protocol):
    """A component whose state is checkpointed."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any], /) -> None: ...


class Components:
    """All components that a run needs to resume. The global RNG state is added under the name `rng`."""

    def __init__(self, components: Mapping[str, Stateful], observers: Mapping[str, Stateful] | None = None) -> None:
        """Register the components.

        Args:
            components: Name → component. They are restored in this order. The RNG state is restored last, because
                restoring a component may consume random numbers.
            observers: Name → component that only measures. The user may change the measurements when resuming, so a
                checkpoint may lack an observer or contain unknown observers.
        """
        observers = observers or {}
        if RNG_KEY in components or RNG_KEY in observers or components.keys() & observers.keys():
            raise ValueError(f"component names must be unique, and {RNG_KEY!r} is reserved")
        self._components = dict(components)
        self._observers = {f"{OBSERVER_PREFIX}{name}": component for name, component in observers.items()}

    def collect(self, *, observers: bool = True) -> dict[str, Any]:
        """Return component name → state dict, with or without the observers. The tensors are not copied."""
        components = dict(self._components)
        if observers:
            components.update(self._observers)
        state_dicts = {name: component.state_dict() for name, component in components.items()}
        return {**state_dicts, RNG_KEY: get_rng_state()}

    def restore(self, path: Path, checkpoint: Checkpoint) -> None:
        """Load the state of every component from the checkpoint that was read from `path`.

        Raises:
            CheckpointError: The checkpoint has different components, or a component rejects its state.
        """
        expected = {*self._components, RNG_KEY}
        saved = {name for name in checkpoint.parts if not name.startswith(OBSERVER_PREFIX)}
        if expected != saved:
            raise CheckpointError(f"{path}: checkpoint has components {sorted(saved)}, expected {sorted(expected)}")
        for name, component in self._components.items():
            component.load_state_dict(checkpoint.parts[name])
        for name in self._observers.keys() & checkpoint.parts.keys():
            self._observers[name].load_state_dict(checkpoint.parts[name])
        restore_rng_state(checkpoint.parts[RNG_KEY])
