"""Helpers shared by the built-in optimizers: grouping for foreach operations, and validation of saved state."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError


@dataclass(frozen=True)
class GroupedParameter:
    """A parameter and its parameter group."""

    parameter: Tensor
    group: Mapping[str, Any]


StateShapes = Callable[[GroupedParameter], Mapping[str, tuple[int, ...]]]
"""Maps a parameter to the shapes of its state tensors, by key and excluding `step`."""


def group_for_foreach(
    group: Mapping[str, Any], states: MutableMapping[Tensor, Any], keys: Sequence[str]
) -> Iterable[list[Tensor]]:
    """Group the parameters that have a gradient into lists that can be updated together.

    With `foreach`, a list holds all parameters of the same device, dtype and step. Otherwise each list has one
    parameter.

    Args:
        states: The optimizer's `state`. Missing entries are created.
        keys: Names of the state tensors, which are initialized to zero.
    """
    buckets: dict[Any, list[Tensor]] = {}
    for p in group["params"]:
        if p.grad is not None:
            if not states[p]:
                states[p] = {"step": 0} | {key: torch.zeros_like(p) for key in keys}
            buckets.setdefault((p.device, p.dtype, states[p]["step"]) if group["foreach"] else p, []).append(p)
    return buckets.values()


def check_optimizer_state(saved: Mapping[str, Any], groups: Sequence[Mapping[str, Any]], shapes: StateShapes) -> None:
    """Validate a saved optimizer state without modifying anything.

    Args:
        saved: Result of `torch.optim.Optimizer.state_dict`.
        groups: Parameter groups of the loading optimizer. Their `semantics` option holds the name and version of the
            update rule.
        shapes: Returns the expected state shapes of a parameter.

    Raises:
        CheckpointError: The update rule, parameters or shapes differ, or a step count or tensor is invalid.
    """
    saved_sizes = [len(group["params"]) for group in saved["param_groups"]]
    if saved_sizes != (sizes := [len(group["params"]) for group in groups]):
        raise CheckpointError(f"the saved optimizer has groups of {saved_sizes} parameters, expected {sizes}")
    parameters: dict[int, GroupedParameter] = {}
    for saved_group, group in zip(saved["param_groups"], groups, strict=True):
        if saved_group.get("semantics") != group["semantics"]:
            raise CheckpointError(
                f"the saved optimizer has semantics={saved_group.get('semantics')!r}, expected {group['semantics']!r}"
            )
        parameters |= {
            index: GroupedParameter(p, group) for index, p in zip(saved_group["params"], group["params"], strict=True)
        }
    if unknown := set(saved["state"]) - set(parameters):
        raise CheckpointError(f"the saved optimizer has state for unknown parameters {sorted(unknown)}")
    for index, state in saved["state"].items():
        _check_parameter_state(f"optimizer state of parameter {index}", state, shapes(parameters[index]))


def _check_parameter_state(label: str, state: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]) -> None:
    if set(state) != {"step", *shapes}:
        raise CheckpointError(f"{label}: has keys {sorted(state)}, expected {sorted({'step', *shapes})}")
    step = float(state["step"])
    if step < 0 or step != int(step):
        raise CheckpointError(f"{label}: step={state['step']!r} is not a non-negative integer")
    for key, shape in shapes.items():
        value = state[key]
        if not isinstance(value, Tensor) or tuple(value.shape) != shape or not value.dtype.is_floating_point:
            raise CheckpointError(f"{label}: {key} must be a floating-point tensor of shape {shape}")
        if not torch.isfinite(value).all():
            raise CheckpointError(f"{label}: {key} is not finite")
