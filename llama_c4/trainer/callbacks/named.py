"""Pair a callback with its settings, and convert its own `state_dict` for a checkpoint."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.optim.custom.state import StateCodec, UnsupportedState
from llama_c4.trainer.aux_losses import AuxLosses
from llama_c4.trainer.callbacks.interface import Callback


@dataclass(frozen=True)
class NamedCallback:
    """A callback with its settings.

    Attributes:
        name: The name of its config entry, which is the `kind` of its records.
        class_path: Its target. Saved state is loaded only into a callback with the same name and target.
        affects_training: Whether it may change the weights, gradients, optimizer or batch.
    """

    name: str
    class_path: str
    callback: Any
    affects_training: bool

    @property
    def key(self) -> str:
        """Its section of the config."""
        return "aux_losses" if isinstance(self.callback, AuxLosses) else f"callbacks.{self.name}"

    def find_method(self, name: str) -> Callable[..., Any] | None:
        """Return a method, unless the callback lacks it or inherits the empty method of `Callback`."""
        method = getattr(self.callback, name, None)
        is_inherited = getattr(method, "__func__", None) is getattr(Callback, name)
        return None if is_inherited else method

    def encode_state(self, parameters: Sequence[Tensor]) -> Any:
        """Encode the state for a checkpoint; None if there is none. Tensors are restored to the parameters' device.

        Raises:
            TrainingError: The state contains a value that a checkpoint cannot hold.
        """
        if (state_dict := self.find_method("state_dict")) is None:
            return None
        try:
            return StateCodec(type(self.callback), parameters).encode(state_dict(), "state_dict()")
        except UnsupportedState as error:
            raise TrainingError(f"callbacks.{self.name}: {error}. Save tensors, numbers and containers.") from error

    def decode_state(self, encoded: Any, parameters: Sequence[Tensor]) -> Any:
        """Convert a result of `encode_state` back; None if there is nothing to load.

        Raises:
            CheckpointError: The state cannot be restored safely.
        """
        if encoded is None or self.find_method("load_state_dict") is None:
            return None
        try:
            codec = StateCodec(type(self.callback), parameters)
            return codec.decode(encoded, self.callback.state_dict(), "state_dict()")
        except UnsupportedState as error:
            raise CheckpointError(f"callbacks.{self.name}: {error}. Rename the callback to drop its state.") from error

    def restore_state(self, encoded: Any, parameters: Sequence[Tensor]) -> None:
        """Load a result of `encode_state`. Raises as `decode_state` does."""
        if (state := self.decode_state(encoded, parameters)) is not None:
            self.callback.load_state_dict(state)
