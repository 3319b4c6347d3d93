"""Repeat a continuing callback's `on_train_start` with the weights and the random stream of its first call.

Whatever that call then computes differently from the first follows from changed settings. A checkpoint has one record
for each set of callbacks that have started together:

    keys        their config keys
    seed        the run's seed at that time
    sequences   its position
    weights     its weights, or None if the seed builds them again
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from llama_c4.trainer.callbacks.fingerprints import is_plain_tensor
from llama_c4.trainer.custom_model_state import get_non_persistent_buffers
from llama_c4.trainer.rank_states import State

StartCall = Callable[[int, int], None]
"""Calls an `on_train_start` with the random stream of a seed and a position."""
Weights = dict[str, Tensor]


class CallbackStarts:
    """Calls each `on_train_start`, and remembers the conditions of its first call.

    Attributes:
        initial_seed: The seed that builds the run's first weights, or None if they come from another run.
    """

    def __init__(
        self, model: nn.Module, build_model: Callable[[int], nn.Module], *, seed: int, has_source: bool
    ) -> None:
        """Set up for a model. `build_model` builds another one with the initial weights of a seed."""
        self.initial_seed = None if has_source else seed
        self._model = model
        self._build_model = build_model
        self._seed = seed
        self._records: list[State] = []

    def list_records(self, keys: Collection[str]) -> list[State]:
        """List the records of some callbacks for a checkpoint."""
        return _select_records(self._records, keys)

    def call(
        self, calls: Mapping[str, StartCall], saved: Sequence[State], continuing: Collection[str], sequences: int
    ) -> None:
        """Make the calls in order. A callback that does not continue, or has no record, sees the present weights.

        Args:
            calls: Config key → the call of that callback.
            saved: An earlier result of `list_records`.
            sequences: The run's position.
        """
        self._records = _select_records(saved, calls.keys() & continuing)
        recorded_keys = {key for record in self._records for key in record["keys"]}
        if new_keys := [key for key in calls if key not in recorded_keys]:
            is_initial = sequences == 0 and self.initial_seed is not None
            present = None if is_initial else _copy_weights(self._model)
            self._records.append({"keys": new_keys, "seed": self._seed, "sequences": sequences, "weights": present})

        # The checkpoint already has a continuing callback's changes of the weights, even if it has no record.
        first_calls: dict[str, tuple[State, Weights]] = {}
        for record in _select_records(self._records, continuing):
            weights = self._load_weights(record)
            first_calls |= dict.fromkeys(record["keys"], (record, weights))

        for key, call in calls.items():
            if key in first_calls:
                record, weights = first_calls[key]
                with _exchange_weights(self._model, weights):
                    call(record["seed"], record["sequences"])
            else:
                call(self._seed, sequences)

    def _load_weights(self, record: State) -> Weights:
        if record["weights"] is None:
            return _copy_weights(self._build_model(record["seed"]))
        return dict(record["weights"])


def _select_records(records: Sequence[State], keys: Collection[str]) -> list[State]:
    selected = []
    for record in records:
        if own_keys := [key for key in record["keys"] if key in keys]:
            selected.append(record | {"keys": own_keys})
    return selected


def _list_weights(model: nn.Module) -> Weights:
    tensors = model.state_dict(keep_vars=True) | get_non_persistent_buffers(model)
    return {name: tensor.detach() for name, tensor in tensors.items() if is_plain_tensor(tensor)}


def _copy_weights(model: nn.Module) -> Weights:
    """Copy the weights and buffers to the CPU. Tied weights share their copy, which a checkpoint stores once."""
    copies: dict[tuple[object, ...], Tensor] = {}
    weights = {}
    for name, tensor in _list_weights(model).items():
        view = (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype)
        if view not in copies:
            copies[view] = tensor.to("cpu", copy=True)
        weights[name] = copies[view]
    return weights


def _write_weights(targets: Weights, values: Weights) -> None:
    """Write the values that fit. An equal tensor is left alone, because a write would count as an edit."""
    for name, target in targets.items():
        value = values.get(name)
        if value is not None and target.shape == value.shape and not torch.equal(target.cpu(), value):
            target.copy_(value)


@contextmanager
def _exchange_weights(model: nn.Module, weights: Weights) -> Iterator[None]:
    """Give the model other weights for a block. Its changes of them go into `weights`, for the next callback."""
    present = _copy_weights(model)
    _write_weights(_list_weights(model), weights)
    try:
        yield
        weights |= _copy_weights(model)
    finally:
        _write_weights(_list_weights(model), present)
