"""Optimizer state keyed by parameter name: the checkpoint format, which is independent of the optimizer kernel.

Parameter group options are not saved, because torch's `load_state_dict` would restore the `fused` and `foreach` flags
of the machine that saved them. Hyperparameters come from the config instead, which the checkpoint identifies, and the
learning rate comes from the schedule. Custom optimizers are an exception: their group options are saved, because some
optimizers keep counters there.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError

RULE_KEYS = ("semantics", "window")
"""Group options that a saved state must match: the update rule's name and version, and AccumAdamW's window length."""
UNSAVED_GROUP_KEYS = ("params", "lr", "foreach")
"""Group options that are never saved, because they come from the model, the schedule and the machine."""


def is_built_in(optimizer: torch.optim.Optimizer) -> bool:
    """Check whether llama_c4 knows the update rule: torch's AdamW, or an optimizer with a `semantics` group option."""
    return isinstance(optimizer, torch.optim.AdamW) or "semantics" in optimizer.param_groups[0]


def build_named_optimizer_state(optimizer: torch.optim.Optimizer, model: nn.Module) -> dict[str, Any]:
    """Return the class name, rule settings and per-parameter state. Only step counts are copied, to the CPU."""
    parameters = {
        name: {key: _to_cpu(value) if key == "step" else value for key, value in optimizer.state[p].items()}
        for name, p in model.named_parameters()
        if optimizer.state.get(p)
    }
    saved: dict[str, Any] = {
        "name": type(optimizer).__name__,
        "rule": get_rule_settings(optimizer),
        "parameters": parameters,
    }
    if not is_built_in(optimizer):
        groups = optimizer.param_groups
        saved["groups"] = [{key: group[key] for key in group if key not in UNSAVED_GROUP_KEYS} for group in groups]
    return saved


def load_optimizer_state(optimizer: torch.optim.Optimizer, model: nn.Module, saved: dict[str, Any]) -> None:
    """Load a state saved by the same kind of optimizer, keeping this optimizer's kernel, device and hyperparameters.

    Raises:
        CheckpointError: The optimizer, rule, parameters or shapes differ. The optimizer is left unchanged.
    """
    actual, expected = (saved["name"], saved["rule"]), (type(optimizer).__name__, get_rule_settings(optimizer))
    if actual != expected:
        raise CheckpointError(
            f"the checkpoint's optimizer is {actual[0]} {actual[1]}, but this run uses {expected[0]} {expected[1]}"
        )
    parameters = dict(model.named_parameters())
    for name, state in saved["parameters"].items():
        _check_shapes(name, state if isinstance(optimizer, torch.optim.AdamW) else {}, parameters.get(name))
    groups = optimizer.state_dict()["param_groups"]
    for group, saved_group in zip(groups, saved.get("groups", []), strict=False):
        group |= _clone_tensors(saved_group)
    indices = {p: i for i, p in enumerate(p for group in optimizer.param_groups for p in group["params"])}
    states = {indices[parameters[name]]: _clone_tensors(state) for name, state in saved["parameters"].items()}
    optimizer.load_state_dict({"state": states, "param_groups": groups})
    for name, state in saved["parameters"].items():
        loaded = optimizer.state[parameters[name]]
        for key, value in state.items():
            # Undo torch's cast to the parameter dtype.
            if isinstance(value, Tensor) and loaded[key].dtype != value.dtype:
                loaded[key] = value.to(loaded[key].device, copy=True)


def _check_shapes(name: str, state: dict[str, Any], p: Tensor | None) -> None:
    if p is None:
        raise CheckpointError(f"the checkpoint has optimizer state for {name}, which is not in this model")
    for key, value in state.items():
        if key != "step" and value.shape != p.shape:
            raise CheckpointError(
                f"optimizer state {key} of {name} has shape {tuple(value.shape)}, expected {tuple(p.shape)}"
            )


def get_rule_settings(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the optimizer's values for the `RULE_KEYS` that it has."""
    return {key: optimizer.param_groups[0][key] for key in RULE_KEYS if key in optimizer.param_groups[0]}


def _to_cpu(value: Any) -> Any:
    return value.cpu() if isinstance(value, Tensor) else value


def _clone_tensors(state: dict[str, Any]) -> dict[str, Any]:
    """Clone all tensors. torch keeps references to loaded tensors, and these may be backed by a memory-mapped file."""
    return {key: value.clone() if isinstance(value, Tensor) else value for key, value in state.items()}
