"""Find the attributes of a model or an optimizer that callbacks edit in place, as in `model.scales[0] = 0.3`."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
from torch import nn

from llama_c4.trainer.callbacks.fingerprints import fingerprint, omit_versions, summarize_values
from llama_c4.trainer.callbacks.object_parts import list_contents

_MAX_WATCHED_PARTS = 100
_MAX_WATCHED_BYTES = 4096
"""Each call compares only so many parts of an attribute, and only such small arrays. A checkpoint compares all."""
_ALL_PARTS = -1


class AttributeContents[Key]:
    """Compares the contents of attributes, which each method gets as a mapping from a key to the value."""

    def __init__(self, attributes: Mapping[Key, Any], run_objects: Iterable[Any]) -> None:
        """Describe the attributes before `on_train_start`. Their contents end at the `run_objects`."""
        self._run_objects = list(run_objects)  # a buffer may be replaced, and its id must not be reused
        self._closed_ids = set(map(id, self._run_objects))
        self._initial = self._describe_values(attributes)
        self._initial_parts = self._describe_parts(attributes)
        self._is_started = False
        self._started_parts: dict[Key, list[Any]] = {}
        self._started_values: dict[Key, list[Any]] = {}
        self._edited_at_start: set[Key] = set()
        self._latest_parts: dict[Key, list[Any]] = {}
        self._written_by_passes: dict[Key, set[int]] = defaultdict(set)  # the parts of statistics and caches

    def _list_items(self, value: Any, limit: int | None) -> list[Any]:
        """List the contents. The model's parameters and saved buffers count only by their identity."""
        items = list_contents(value, self._closed_ids, limit)
        return [id(item) if id(item) in self._closed_ids else item for item in items]

    def _describe_parts(self, attributes: Mapping[Key, Any], alive: list[Any] | None = None) -> dict[Key, list[Any]]:
        """Describe the first parts without waiting for a device. `alive` gets them, so that no id is reused."""
        descriptions = {}
        for identity, value in _index_by_id(attributes).items():
            items = self._list_items(value, _MAX_WATCHED_PARTS)
            arrays = [item for item in items if isinstance(item, np.ndarray) and item.nbytes <= _MAX_WATCHED_BYTES]
            descriptions[identity] = [*fingerprint(items), *(array.tobytes() for array in arrays)]
            if alive is not None:
                alive.append(items)
        return {key: descriptions[id(value)] for key, value in attributes.items()}

    def _describe_values(self, attributes: Mapping[Key, Any]) -> dict[Key, list[Any]]:
        """Describe all parts, with checksums of the tensors and arrays. Waits for the device."""
        descriptions = {}
        for identity, value in _index_by_id(attributes).items():
            items = self._list_items(value, None)
            digests = [hash(item.tobytes()) for item in items if isinstance(item, np.ndarray)]
            checksums = [summary.tolist() for summary in summarize_values(items, is_complete=True).values()]
            descriptions[identity] = [*omit_versions(fingerprint(items)), *digests, *checksums]
        return {key: descriptions[id(value)] for key, value in attributes.items()}

    def start(self, attributes: Mapping[Key, Any], modules: Iterable[nn.Module]) -> None:
        """Describe the attributes as `on_train_start` has left them, with the modules that the model now has."""
        for module in modules:
            self._closed_ids.update(map(id, (module, *module.parameters(recurse=False))))
        self._is_started = True
        self._started_parts = self._describe_parts(attributes)
        self._started_values = self._describe_values(attributes)
        self._latest_parts = dict(self._started_parts)
        for key in attributes.keys() & self._initial.keys():
            if self._started_values[key] != self._initial[key]:
                self._edited_at_start.add(key)

    def notice_restored(self, key: Key) -> None:
        """Keep a resume's change of an attribute from counting as that of a forward pass."""
        self._latest_parts.pop(key, None)

    @contextmanager
    def watch(self, attributes: Mapping[Key, Any]) -> Iterator[list[Key]]:
        """Enclose a callback's code. The list then has the attributes that it has edited, if it follows `start`."""
        attributes = attributes if self._is_started else {}
        alive: list[Any] = []
        before = self._describe_parts(attributes, alive)
        for key, parts in before.items():
            self._written_by_passes[key] |= _find_changed_parts(parts, self._latest_parts.get(key, parts))
        edited: list[Key] = []
        yield edited
        self._latest_parts = self._describe_parts(attributes)
        edited += [key for key in before if before[key] != self._latest_parts[key]]

    def list_unseen_changes(self, attributes: Mapping[Key, Any], hooked: Collection[Key]) -> list[Key]:
        """List the changed attributes whose change `watch` cannot see, or which a callback's hook can reach."""
        parts = self._describe_parts(attributes)
        values = self._describe_values(attributes)
        unseen = [key for key in attributes if key in hooked or parts[key] == self._started_parts.get(key)]
        for key in hooked:  # since the latest call; `TrainingCalls` decides whether a hook changes the model
            if parts[key] != self._latest_parts.get(key, parts[key]) or key not in self._started_parts:
                self._written_by_passes[key].add(_ALL_PARTS)
        return [key for key in unseen if values[key] != self._started_values.get(key)]

    def list_lasting_edits(self, attributes: Mapping[Key, Any], edited: Collection[Key]) -> list[Key]:
        """List the edited attributes that differ from a newly built model's, except in parts that passes write."""
        keys = self._edited_at_start.union(edited)
        candidates = {key: value for key, value in attributes.items() if key in keys}
        for key, parts in self._describe_parts(candidates).items():
            written = self._written_by_passes[key]
            changed = _find_changed_parts(parts, self._initial_parts.get(key, parts))
            if written and (_ALL_PARTS in written or changed <= written):
                del candidates[key]
        values = self._describe_values(candidates)
        return [key for key in values if values[key] != self._initial.get(key)]


def _find_changed_parts(parts: list[Any], earlier: list[Any]) -> set[int]:
    """Return the indices at which two descriptions differ, or `_ALL_PARTS` if parts were added or removed."""
    if parts == earlier:
        return set()
    if len(parts) != len(earlier):
        return {_ALL_PARTS}
    return {index for index, part in enumerate(parts) if part != earlier[index]}


def _index_by_id(attributes: Mapping[Any, Any]) -> dict[int, Any]:
    """List each value once. Many modules share a config."""
    return {id(value): value for value in attributes.values()}
