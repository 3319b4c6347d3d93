"""The optimizer's state by parameter name: what a checkpoint keeps, whichever kernel wrote it and whichever reads it.

Hyperparameters are not in it. They come from the configuration, whose identity the checkpoint carries, and the learning
rate from the position; torch's own `load_state_dict` would bring back the kernel flags of the machine that saved. Those
of custom classes are in it, because some count there.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError

RULE_KEYS = ("semantics", "window")
"""Settings in the groups that give the state its meaning, where an optimizer has them."""
NOT_KEPT = ("params", "lr", "foreach")
"""What a group has from the model, the schedule and the machine."""


def is_built_in(optimizer: torch.optim.Optimizer) -> bool:
    """Whether its rule is known here: torch's AdamW, and those that name it in their groups."""
    return isinstance(optimizer, torch.optim.AdamW) or "semantics" in optimizer.param_groups[0]


def optimizer_state(optimizer: torch.optim.Optimizer, model: nn.Module) -> dict[str, Any]:
    """Name, rule and the state of every parameter that has one; tensors are the live ones, step counts on the CPU."""
    parameters = {
        name: {key: _on_cpu(value) if key == "step" else value for key, value in optimizer.state[p].items()}
        for name, p in model.named_parameters()
        if optimizer.state.get(p)
    }
    saved: dict[str, Any] = {
        "name": type(optimizer).__name__,
        "rule": rule_of(optimizer),
        "parameters": parameters,
    }
    if not is_built_in(optimizer):
        groups = optimizer.param_groups
        saved["groups"] = [{key: group[key] for key in group if key not in NOT_KEPT} for group in groups]
    return saved


def load_optimizer_state(optimizer: torch.optim.Optimizer, model: nn.Module, saved: dict[str, Any]) -> None:
    """Take over a saved state into an optimizer of the same kind; its own kernel, device and settings stay.

    Raises:
        CheckpointError: another optimizer or rule, unknown parameters, other shapes. Nothing has changed then.
    """
    found, live = (saved["name"], saved["rule"]), (type(optimizer).__name__, rule_of(optimizer))
    if found != live:
        raise CheckpointError(
            f"the checkpoint's optimizer is {found[0]} {found[1]}, and this run's {live[0]} {live[1]}"
        )
    named = dict(model.named_parameters())
    for name, state in saved["parameters"].items():
        _check(name, state if isinstance(optimizer, torch.optim.AdamW) else {}, named.get(name))
    groups = optimizer.state_dict()["param_groups"]
    for group, kept in zip(groups, saved.get("groups", []), strict=False):
        group |= _copies(kept)
    indices = {p: i for i, p in enumerate(p for group in optimizer.param_groups for p in group["params"])}
    states = {indices[named[name]]: _copies(state) for name, state in saved["parameters"].items()}
    optimizer.load_state_dict({"state": states, "param_groups": groups})
    for name, state in saved["parameters"].items():
        loaded = optimizer.state[named[name]]
        for key, value in state.items():
            if isinstance(value, Tensor) and loaded[key].dtype != value.dtype:  # torch took that of the parameter
                loaded[key] = value.to(loaded[key].device, copy=True)


def _check(name: str, state: dict[str, Any], p: Tensor | None) -> None:
    if p is None:
        raise CheckpointError(f"the checkpoint has optimizer state of {name}, which this model does not have")
    for key, value in state.items():
        if key != "step" and value.shape != p.shape:
            raise CheckpointError(
                f"optimizer state {key} of {name} has shape {tuple(value.shape)}, the parameter {tuple(p.shape)}"
            )


def rule_of(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """The settings of `RULE_KEYS` that the optimizer has."""
    return {key: optimizer.param_groups[0][key] for key in RULE_KEYS if key in optimizer.param_groups[0]}


def _on_cpu(value: Any) -> Any:
    return value.cpu() if isinstance(value, Tensor) else value


def _copies(state: dict[str, Any]) -> dict[str, Any]:
    """Copies, since torch keeps the tensors that it is given, and these may lie in a mapped file."""
    return {key: value.clone() if isinstance(value, Tensor) else value for key, value in state.items()}
