"""Repeat a continuing callback's `on_train_start` with the weights and the random stream of its first call.

Whatever that call then computes differently from the first follows from changed settings.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from llama_c4.trainer.callbacks.fingerprints import is_plain_tensor
from llama_c4.trainer.custom_model_state import get_non_persistent_buffers
from llama_c4.trainer.rank_states import State

StartCall = Callable[[int, int], None]
"""Calls an `on_train_start` with the random stream of a seed and a position."""


class CallbackStarts:
    """Calls each `on_train_start`.

    Attributes:
        records: For the checkpoint: the `keys` of callbacks that have started together, with the `seed`, the position
            in `sequences` and the `weights` at that time. Those are None if the seed builds them again.
    """

    def __init__(self, model: nn.Module, seed: int, build_model: Callable[[int], nn.Module], has_source: bool) -> None:
        self.records: list[State] = []
        self._model = model
        self._seed = seed
        self._build_model = build_model
        self._has_source = has_source

    def call(
        self, calls: Mapping[str, StartCall], saved: Sequence[State], continuing: Collection[str], sequences: int
    ) -> None:
        """Make the calls in order. A callback that does not continue starts from the present weights."""
        records = [record | {"keys": [key for key in record["keys"] if key in continuing]} for record in saved]
        recorded_keys = {key for record in records for key in record["keys"]}
        if keys := [key for key in calls if key in continuing and key not in recorded_keys]:  # before 0.23
            records.append(self._describe(keys, sequences if self._has_source else 0))
        self.records = [record for record in records if record["keys"]]

        repeats = {}
        for record in self.records:
            weights = dict(record["weights"] or _copy_weights(self._build_model(record["seed"])))
            repeats |= dict.fromkeys(record["keys"], partial(self._repeat, record, weights))
        if keys := [key for key in calls if key not in repeats]:
            self.records.append(self._describe(keys, sequences))
        for key, call in calls.items():
            if key in repeats:
                repeats[key](call)
            else:
                call(self._seed, sequences)

    def _describe(self, keys: list[str], sequences: int) -> State:
        weights = _copy_weights(self._model) if sequences or self._has_source else None
        return {"keys": keys, "seed": self._seed, "sequences": sequences, "weights": weights}

    def _repeat(self, record: State, weights: dict[str, Tensor], call: StartCall) -> None:
        with _exchange_weights(self._model, weights):
            call(record["seed"], record["sequences"])


def _list_weights(model: nn.Module) -> dict[str, Tensor]:
    tensors = model.state_dict(keep_vars=True) | get_non_persistent_buffers(model)
    return {name: tensor for name, tensor in tensors.items() if is_plain_tensor(tensor)}


def _copy_weights(model: nn.Module) -> dict[str, Tensor]:
    return {name: tensor.detach().to("cpu", copy=True) for name, tensor in _list_weights(model).items()}


@contextmanager
def _exchange_weights(model: nn.Module, weights: dict[str, Tensor]) -> Iterator[None]:
    """Give the model other weights for a block. Its changes of them go into `weights`, for the next callback."""
    tensors = _list_weights(model)

    def write(values: Mapping[str, Tensor]) -> None:
        for name, tensor in tensors.items():
            value = values.get(name)
            if value is not None and tensor.shape == value.shape and not torch.equal(tensor.detach().cpu(), value):
                tensor.detach().copy_(value)

    present = _copy_weights(model)
    write(weights)
    yield
    weights |= _copy_weights(model)
    write(present)
