"""Find out whether a callback that only observes has changed the training state."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from llama_c4.optim.group_options import list_hyperparameter_names, select_options
from llama_c4.optim.optimizer import get_rule, list_members
from llama_c4.trainer.callback import TrainingContext
from llama_c4.trainer.fingerprints import fingerprint, is_plain_tensor, iter_leaves, read_checksums

OPTIMIZER_STATE = "optimizer's state"
"""Names the entries of `optimizer.state`, and the group options that are not numbers."""


class ObserverCheck:
    """Compares the model, the optimizer and the batch before and after a call.

    Create it before any callback runs. An observer may keep values of its own in the optimizer's state and groups. The
    exception is a number in a group of a custom optimizer, whose class might read it.

    Attributes:
        own_state_keys: The keys that observers have added to the states of a custom optimizer.
    """

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.own_state_keys: set[str] = set()
        self._given_up_keys: set[str] = set()
        self._own_entries: dict[str, list[Any]] = {}  # as the last call has left them
        self._model = model
        self._optimizer = optimizer
        # Numbers such as dropout rates. Attributes that callbacks add later are their own.
        self._module_settings = _list_float_attributes(model)
        self._option_names = {key for group in optimizer.param_groups for key in group} - {"kind"}
        self._hyperparameter_names = self._option_names | list_hyperparameter_names(optimizer)

        self._rule_state_keys = {"step", "max_exp_avg_sq"}  # the second is that of AdamW with `amsgrad`
        for member in list_members(optimizer):
            if (rule := get_rule(member)) is not None:
                for group in member.param_groups:
                    self._rule_state_keys.update(rule.for_group(group).state_shapes(group["params"][0]))

    @contextmanager
    def watch(self, context: TrainingContext) -> Iterator[list[str]]:
        """Enclose a call, and restore the train/eval mode. The provided list then names what the call has changed."""
        # Detecting writes through `.data` costs two passes over the weights, which is too much for every micro-batch.
        reads_values = context.tokens is None
        modes = [(module, module.training) for module in self._model.modules()]
        batch = (context.tokens, context.targets)  # also keeps their identities from being reused
        batch_before = fingerprint(batch)
        self._give_up_used_keys()
        state_keys = {key for key, _ in self._list_state_entries()}
        old_values = self._list_optimizer_values()
        before = self._describe_state(old_values, reads_values)

        changed: list[str] = []
        yield changed

        for module, is_training in modes:
            module.training = is_training
        new_keys = {key for key, _ in self._list_state_entries()} - state_keys
        self.own_state_keys |= new_keys - self._given_up_keys
        self._own_entries = self._fingerprint_own_entries()
        values = self._list_optimizer_values()
        after = self._describe_state(values, reads_values)
        for index, (old, new) in enumerate(zip(old_values, values, strict=False)):
            if _is_equal_copy(old, new, before[OPTIMIZER_STATE][index], after[OPTIMIZER_STATE][index]):
                after[OPTIMIZER_STATE][index] = before[OPTIMIZER_STATE][index]
        changed += [name for name in before if before[name] != after[name]]
        if not reads_values and fingerprint((context.tokens, context.targets)) != batch_before:
            changed.append("batch")

    def _give_up_used_keys(self) -> None:
        """Return to the optimizer each key that an observer has added first, but that has changed between its calls."""
        current = self._fingerprint_own_entries()
        used_keys = {key for key in self._own_entries if current.get(key) and self._own_entries[key] != current[key]}
        self.own_state_keys -= used_keys
        self._given_up_keys |= used_keys

    def _fingerprint_own_entries(self) -> dict[str, list[Any]]:
        states = [state for member in list_members(self._optimizer) for state in getattr(member, "state", {}).values()]
        entries = {}
        for key in self.own_state_keys:
            values = [state[key] for state in states if isinstance(state, Mapping) and key in state]
            entries[key] = fingerprint(iter_leaves(values))
        return entries

    def _list_state_entries(self) -> list[tuple[str, Any]]:
        """List the key and value of each entry that the optimizer has made in the state of a parameter."""
        entries: list[tuple[str, Any]] = []
        for member in list_members(self._optimizer):
            is_built_in = get_rule(member) is not None
            for owner, state in getattr(member, "state", {}).items():
                # Some classes also keep counters directly in `state`.
                items = state.items() if isinstance(state, Mapping) else [(owner, state)]
                for key, value in items:
                    name = key if isinstance(key, str) else ""
                    is_own = name not in self._rule_state_keys if is_built_in else name in self.own_state_keys
                    if not is_own:
                        entries.append((name, value))
        return entries

    def _list_optimizer_values(self) -> list[Any]:
        _, other_options = self._read_options()
        return list(iter_leaves([self._list_state_entries(), other_options]))

    def _describe_state(self, optimizer_values: list[Any], reads_values: bool) -> dict[str, Any]:
        """Summarize everything that an observing callback must not change, under the names that the error uses."""
        model = self._model
        parameters = list(model.parameters())
        gradients = [p.grad for p in parameters if p.grad is not None]
        hyperparameters, _ = self._read_options()

        checksums = None
        if reads_values:
            checksums = read_checksums([*parameters, *gradients, *filter(is_plain_tensor, optimizer_values)])
        return {
            "weights": fingerprint(parameters, checksums),
            "gradients": fingerprint(gradients, checksums),
            "buffers": fingerprint(model.buffers()),
            "modules' attributes": [repr(vars(module).get(key)) for module, key in self._module_settings],
            "requires_grad flags": [p.requires_grad for p in parameters],
            "optimizer's hyperparameters": hyperparameters,
            OPTIMIZER_STATE: fingerprint(optimizer_values, checksums),
        }

    def _read_options(self) -> tuple[list[tuple[str, Any]], list[Any]]:
        """Return the groups' options that are numbers, with their keys, and the values of their other options."""
        numbers: list[tuple[str, Any]] = []
        others: list[Any] = []
        for member in list_members(self._optimizer):
            is_custom = get_rule(member) is None
            for group in member.param_groups:
                others.append(len(group["params"]))
                for key, value in select_options(group).items():
                    is_number = isinstance(value, float | int | tuple)
                    if is_number and (is_custom or key in self._hyperparameter_names):
                        numbers.append((key, value))
                    elif key in self._option_names:
                        others.append(value)
        return numbers, others


def _is_equal_copy(old: Any, new: Any, old_description: Any, new_description: Any) -> bool:
    """Check whether a copy of a tensor's earlier values has replaced the tensor, as when a saved state is loaded."""
    if old is new or not (is_plain_tensor(old) and is_plain_tensor(new)):
        return False
    _, old_version, old_checksum = old_description
    _, _, new_checksum = new_description
    if old._version != old_version:  # only the checksum is left of its earlier values
        return old_checksum is not None and old_checksum == new_checksum
    return old_checksum == new_checksum and old.device == new.device and torch.equal(old, new)


def _list_float_attributes(model: nn.Module) -> list[tuple[nn.Module, str]]:
    """List the float attributes of all modules, such as (dropout, "p")."""
    attributes: list[tuple[nn.Module, str]] = []
    for module in model.modules():
        for key, value in vars(module).items():
            if type(value) is float:
                attributes.append((module, key))
    return attributes
