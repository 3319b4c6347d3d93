"""Find the state that a resume would lose, because a callback or an auxiliary loss has no `state_dict` for it."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from numbers import Number
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from llama_c4.optim.custom.state import GENERATOR_TYPES, StateCodec
from llama_c4.optim.optimizer import list_members
from llama_c4.trainer.callback import Callback
from llama_c4.trainer.fingerprints import CONTAINERS, is_plain_tensor, iter_leaves, read_checksums

Digests = dict[str, str]
"""Attribute name → a hash of its values."""

MAX_ITEMS = 100_000
"""The number of values that are compared per attribute. Of a larger container, only the length is compared."""
MAX_ARRAY_BYTES = 64 * 2**20
"""A larger NumPy array is not compared."""
_MODULE_ATTRIBUTES = ("training", "_parameters", "_buffers", "_modules")


class UnsavedState:
    """Follows the attributes of callbacks and losses, up to a checkpoint and across a resume.

    With a `state_dict`, only an attribute that is set in the first update and then stays constant can count as lost.

    Numbers, tensors, arrays and random generators count, also within containers, modules, optimizers and the user's own
    classes. References to the run's model and optimizer do not count. Neither do strings, global and class variables,
    or closures.
    """

    def __init__(self, owners: Mapping[str, Any], model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Set up for config key → callback or loss."""
        self._owners = owners
        self._model = model
        self._optimizer = optimizer
        self._started: dict[str, Digests] = {}
        self._after_first_update: dict[str, Digests] | None = None  # by then, the owners have made their caches
        self._saved_constants: dict[str, Digests] = {}

    def start(self, saved: Mapping[str, Any], *, compares_constants: bool) -> dict[str, list[str]]:
        """Map each owner to the attributes that had changed before the checkpoint, and that its start has not restored.

        Args:
            saved: The first result of `collect`; empty for a new run.
            compares_constants: Let `end_update` compare the other attributes with their saved digests.
        """
        self._started = {key: self._summarize(owner) for key, owner in self._owners.items()}
        lost = {}
        for key in self._owners.keys() & saved.keys():
            changed = saved[key]["changed"]
            started = self._started[key]
            names = [name for name in changed if changed[name] != started.get(name)]
            if defines_state_dict(self._owners[key]):
                names = [name for name in names if name in saved[key]["constant"]]
            elif compares_constants:
                self._saved_constants[key] = saved[key]["constant"]
            lost[key] = names
        return lost

    def end_update(self) -> dict[str, str]:
        """After the attempt's first update, map each owner to a constant that differs from its saved digest."""
        if self._after_first_update is not None:
            return {}
        self._after_first_update = {key: self._summarize(owner) for key, owner in self._owners.items()}
        differing = {}
        for key, current in self._after_first_update.items():
            saved = self._saved_constants.get(key, {})
            if names := [name for name in saved if saved[name] != current.get(name)]:
                differing[key] = names[0]
        return differing

    def collect(self) -> tuple[dict[str, Any], dict[str, str]]:
        """Return the digests for a checkpoint, and a changed attribute of each owner without a `state_dict`.

        An owner's `changed` digests are those that differ from its start. Its `constant` digests have stayed equal
        since its first update.
        """
        saved: dict[str, Any] = {}
        changes = {}
        for key, owner in self._owners.items():
            current = self._summarize(owner)
            changed_names = _list_differences(self._started.get(key, current), current)
            changed = {name: current.get(name) for name in changed_names}
            if self._after_first_update is None:  # nothing is known to be constant yet
                saved[key] = {"changed": changed, "constant": {}}
                continue

            later_names = _list_differences(self._after_first_update[key], current)
            constant = {name: digest for name, digest in current.items() if name not in later_names}
            saved[key] = {"changed": changed, "constant": constant}
            if later_names and not defines_state_dict(owner):
                changes[key] = later_names[0]
        return saved, changes

    def _summarize(self, owner: Any) -> Digests:
        """Hash the numbers and the tensors' checksums of each attribute that has any."""
        run_objects = list(self._iter_run_objects())
        skipped_ids = {id(item) for item in (owner, *run_objects)}
        run_storages = {item.untyped_storage().data_ptr() for item in run_objects if is_plain_tensor(item)}
        package = type(owner).__module__.partition(".")[0]
        codec = StateCodec(object, list(self._model.parameters()))

        def open_object(value: Any) -> Any:
            if id(value) in skipped_ids:
                return None
            if is_plain_tensor(value):
                return None if value.untyped_storage().data_ptr() in run_storages else value
            if type(value) in GENERATOR_TYPES:
                return zlib.crc32(repr(codec.encode(value, "generator")).encode())
            if type(value) is np.ndarray:  # not a memmap
                is_compared = not value.dtype.hasobject and value.nbytes <= MAX_ARRAY_BYTES
                return zlib.crc32(value.tobytes()) if is_compared else None
            if isinstance(value, CONTAINERS):
                return value if len(value) <= MAX_ITEMS else len(value)
            # Other libraries' objects, such as loggers and progress bars, have counters that no result depends on.
            is_users = type(value).__module__.partition(".")[0] == package
            has_state = is_users or isinstance(value, SimpleNamespace) or hasattr(type(value), "state_dict")
            return _read_attributes(value) if has_state else value

        summaries = {}
        for name, value in _read_attributes(owner).items():
            if isinstance(owner, nn.Module) and name in _MODULE_ATTRIBUTES:  # its `state_dict` saves these
                continue
            leaves = list(islice(iter_leaves(value, open_object), MAX_ITEMS))
            numbers = [repr(leaf) for leaf in leaves if isinstance(leaf, Number)]
            checksums = read_checksums(filter(is_plain_tensor, leaves))
            if numbers or checksums:
                summaries[name] = hashlib.sha256(repr([numbers, *checksums.values()]).encode()).hexdigest()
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


def _read_attributes(owner: Any) -> dict[str, Any]:
    """Read an object's `__dict__` and slots, without running any of its code."""
    attributes = {}
    with suppress(AttributeError):
        attributes.update(object.__getattribute__(owner, "__dict__"))
    for cls in type(owner).__mro__:
        for name, slot in vars(cls).items():
            if "__slots__" in vars(cls) and isinstance(slot, MemberDescriptorType):
                with suppress(AttributeError):  # it is not set
                    attributes[name] = slot.__get__(owner)
    return attributes


def _list_differences(old: Digests, new: Digests) -> list[str]:
    return [name for name in old | new if old.get(name) != new.get(name)]


def defines_state_dict(owner: Any) -> bool:
    """Check whether a callback or loss has a `state_dict` of its own, instead of none or an inherited default."""
    method = getattr(owner, "state_dict", None)
    function = getattr(method, "__func__", method)
    return function not in (None, Callback.state_dict, nn.Module.state_dict)
