"""Find the state that a resume would lose, because a callback or an auxiliary loss has no `state_dict` for it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from numbers import Number
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from llama_c4.optim.custom.state import GENERATOR_TYPES, StateCodec
from llama_c4.optim.optimizer import list_members
from llama_c4.trainer.callback import Callback
from llama_c4.trainer.fingerprints import is_plain_tensor, iter_leaves, read_checksums

_MODULE_ATTRIBUTES = ("training", "_parameters", "_buffers", "_modules")


class UnsavedState:
    """Compares the attributes of objects without a `state_dict` to their values after the first update.

    By then they have made their caches. Numbers, tensors, arrays and random generators count, also within containers,
    modules, optimizers and the user's own classes. References to the run's model and optimizer do not count.
    """

    def __init__(self, owners: Mapping[str, Any], model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Select the objects to watch from config key → callback or loss."""
        self._owners = {key: owner for key, owner in owners.items() if not _defines_state_dict(owner)}
        self._model = model
        self._optimizer = optimizer
        self._first_summaries: dict[str, dict[str, Any]] | None = None

    def end_update(self) -> None:
        """Remember the attributes, if this was the first update of this attempt."""
        if self._first_summaries is None:
            self._first_summaries = {key: self._summarize(owner) for key, owner in self._owners.items()}

    def find_changes(self) -> dict[str, str]:
        """Map the key of each object that has changed to a changed attribute, and stop watching these objects."""
        changes = {}
        for key, first in list((self._first_summaries or {}).items()):
            current = self._summarize(self._owners[key])
            changed_names = [name for name in first | current if first.get(name) != current.get(name)]
            if changed_names and self._first_summaries:
                changes[key] = changed_names[0]
                del self._first_summaries[key]
        return changes

    def _summarize(self, owner: Any) -> dict[str, list[Any]]:
        """Map each attribute that holds state to its numbers, and to the checksums of its tensors."""
        run_objects = list(self._iter_run_objects())
        run_ids = {id(item) for item in run_objects}
        run_storages = {item.untyped_storage().data_ptr() for item in run_objects if is_plain_tensor(item)}
        package = type(owner).__module__.partition(".")[0]
        codec = StateCodec(object, list(self._model.parameters()))

        def open_object(value: Any) -> Any:
            if id(value) in run_ids or (is_plain_tensor(value) and value.untyped_storage().data_ptr() in run_storages):
                return None
            if isinstance(value, GENERATOR_TYPES):
                return hash(repr(codec.encode(value, "generator")))
            if isinstance(value, np.ndarray | np.generic):
                return hash(value.tobytes())
            # Other libraries' objects, such as loggers and progress bars, have counters that no result depends on.
            is_users = type(value).__module__.partition(".")[0] == package
            has_state = is_users or isinstance(value, SimpleNamespace) or hasattr(type(value), "state_dict")
            is_container = isinstance(value, Mapping | list | tuple)
            return getattr(value, "__dict__", value) if has_state and not is_container else value

        summaries = {}
        for name, value in getattr(owner, "__dict__", {}).items():
            if isinstance(owner, nn.Module) and name in _MODULE_ATTRIBUTES:  # its inherited `state_dict` saves these
                continue
            leaves = list(iter_leaves(value, open_object, visited={id(owner)}))
            numbers = [repr(leaf) for leaf in leaves if isinstance(leaf, Number)]
            checksums = read_checksums(filter(is_plain_tensor, leaves))
            if numbers or checksums:
                summaries[name] = [*numbers, *checksums.values()]
        return summaries

    def _iter_run_objects(self) -> Iterator[Any]:
        """Yield the objects that the engine saves or creates again."""
        yield from self._model.modules()
        yield from self._model.buffers()
        for p in self._model.parameters():
            yield p
            yield p.grad
        yield self._optimizer
        for member in list_members(self._optimizer):
            yield member
            yield from member.param_groups
            states = list(getattr(member, "state", {}).values())
            yield from states
            yield from filter(is_plain_tensor, iter_leaves(states))


def _defines_state_dict(owner: Any) -> bool:
    method = getattr(owner, "state_dict", None)
    function = getattr(method, "__func__", method)
    return function not in (None, Callback.state_dict, nn.Module.state_dict)
