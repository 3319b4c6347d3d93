"""Follow what callbacks write into the run: group options, attributes of modules and `requires_grad`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, MutableMapping
from contextlib import contextmanager
from operator import is_
from typing import Any

import torch
from torch import nn

from llama_c4.optim.group_options import select_options
from llama_c4.optim.optimizer import SCHEDULED_MOMENTUM
from llama_c4.trainer.callback_rates import CALLBACK_FACTOR
from llama_c4.trainer.object_parts import MISSING

Target = tuple[str, Any, str]
"""("group", index, option), ("module", name, attribute) or ("requires_grad", "", parameter's name)."""
_FLAGS = ("requires_grad", "")


class RunEdits:
    """Records which callback has written which target. Create it before a checkpoint is loaded or a callback runs.

    Attributes:
        writers: Target → the config keys of the callbacks that have written it.
    """

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.writers: dict[Target, set[str]] = defaultdict(set)
        self._model = model
        self._optimizer = optimizer
        self._initial_options = [select_options(group) for group in optimizer.param_groups]
        self._parameters = dict(model.named_parameters())
        self._modules = dict(model.named_modules())

    def _list_namespaces(self) -> dict[tuple[str, Any], dict[str, Any]]:
        namespaces: dict[tuple[str, Any], dict[str, Any]] = {}
        for index, group in enumerate(self._optimizer.param_groups):
            namespaces["group", index] = group
        for name, module in self._modules.items():
            namespaces["module", name] = module.__dict__
        namespaces[_FLAGS] = {name: p.requires_grad for name, p in self._parameters.items()}
        return namespaces

    @contextmanager
    def watch(self, writer: str) -> Iterator[None]:
        """Enclose a callback's code. Values are compared by identity, so this never waits for a GPU."""
        before = {owner: dict(values) for owner, values in self._list_namespaces().items()}
        yield
        for owner, values in self._list_namespaces().items():
            old_values = before.get(owner, values)
            if len(values) == len(old_values) and all(map(is_, values.values(), old_values.values())):
                continue
            keys = [key for key in old_values | values if values.get(key, MISSING) is not old_values.get(key, MISSING)]
            if owner[0] == "group":
                keys = _complete_options(values, keys)
            for key in keys:
                self.writers[*owner, key].add(writer)

    def has_other_modules(self) -> bool:
        """Check whether a module has been added, removed or replaced since `on_train_start`."""
        return dict(self._model.named_modules()) != self._modules

    def describe_groups(self) -> list[list[int]]:
        """List the indices of each group's parameters."""
        indices = {p: index for index, p in enumerate(self._parameters.values())}
        return [[indices.get(p, -1) for p in group["params"]] for group in self._optimizer.param_groups]

    def format_initial_value(self, target: Target) -> str | None:
        """Format the value that the config gives to an option; None for any other target."""
        kind, index, key = target
        if kind != "group" or index >= len(self._initial_options):
            return None
        return repr(self._initial_options[index].get(key))

    def read_values(self) -> dict[str, Any]:
        """Map the path of each written target to its value, unless the callback has deleted it."""
        namespaces = self._list_namespaces()
        values = {}
        for target in self.writers:
            kind, owner, key = target
            if key in namespaces.get((kind, owner), ()):
                values[format_path(target)] = namespaces[kind, owner][key]
        return values

    def write(self, target: Target, value: Any) -> None:
        """Write a saved value. `MISSING` deletes the target."""
        kind, owner, key = target
        if (kind, owner) == _FLAGS:
            self._parameters[key].requires_grad_(value)
        else:
            _assign(self._list_namespaces().get((kind, owner), {}), key, value)

    @contextmanager
    def show_initial_options(self, saved_targets: Collection[Target]) -> Iterator[None]:
        """Enclose `on_train_start`, which finds the initial options even if a custom optimizer has loaded later ones.

        The loaded values return afterwards, except those that a callback has written, now or before the checkpoint.
        """
        loaded_options = [select_options(group) for group in self._optimizer.param_groups]
        for group, loaded, initial in zip(
            self._optimizer.param_groups, loaded_options, self._initial_options, strict=False
        ):
            for key in loaded | initial:
                _assign(group, key, initial.get(key, MISSING))
        yield

        self._modules = dict(self._model.named_modules())
        for index, (group, loaded) in enumerate(zip(self._optimizer.param_groups, loaded_options, strict=False)):
            for key, value in loaded.items():
                target = ("group", index, key)
                if target not in self.writers and target not in saved_targets:
                    group[key] = value


def format_path(target: Target) -> str:
    """Name a target, as in `param_groups[0]['lr']`."""
    kind, owner, key = target
    if kind == "group":
        return f"param_groups[{owner}][{key!r}]"
    return f"modules[{owner!r}].{key}" if kind == "module" else f"parameters[{key!r}].requires_grad"


def _complete_options(group: dict[str, Any], keys: list[str]) -> list[str]:
    """List a group's written options with those that follow from them. A written momentum ends its schedule."""
    options = [key for key in keys if key not in ("params", "param_names")]
    if "lr" in keys:
        options.append(CALLBACK_FACTOR)
    if "momentum" in keys and SCHEDULED_MOMENTUM in group:
        is_loaded = SCHEDULED_MOMENTUM in keys and group["momentum"] == group[SCHEDULED_MOMENTUM]
        if not is_loaded:  # by the optimizer's `load_state_dict`
            group[SCHEDULED_MOMENTUM] = None
            options.append(SCHEDULED_MOMENTUM)
    return options


def _assign(namespace: MutableMapping[str, Any], key: str, value: Any) -> None:
    if value is MISSING:
        namespace.pop(key, None)
    else:
        namespace[key] = value
