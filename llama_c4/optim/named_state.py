"""Optimizer state in checkpoints. The format is independent of the optimizer kernel.

A built-in optimizer's state is keyed by parameter name. Its group options are not saved, because torch's
`load_state_dict` would restore the `fused` and `foreach` flags of the machine that saved them. Hyperparameters come
from the config instead, which the checkpoint identifies, and the learning rate comes from the schedule.

A custom optimizer saves its own state dict; see `custom_state`. Older checkpoints hold it in the format of the built-in
optimizers, with the group options added.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.config.errors import CheckpointError
from llama_c4.config.instantiate import describe_exception
from llama_c4.log import get_logger, log_once
from llama_c4.optim.accum_adamw import AccumAdamW
from llama_c4.optim.combined import CombinedOptimizer
from llama_c4.optim.custom_state import build_codec, build_custom_state, load_custom_state
from llama_c4.optim.group_lrs import LR_FACTOR
from llama_c4.optim.matrix_optimizer import MatrixOptimizer
from llama_c4.optim.sgd import Descent
from llama_c4.optim.state_encoding import UnsupportedState

logger = get_logger(__name__)

RULE_KEYS = ("semantics", "window")
"""Group options that a saved state must match: the update rule's name and version, and AccumAdamW's window length."""


def is_built_in(optimizer: torch.optim.Optimizer) -> bool:
    """Check whether llama_c4 knows the update rule and the state. It does not know those of a subclass."""
    return type(optimizer) in (torch.optim.AdamW, AccumAdamW, Descent, MatrixOptimizer)


def build_named_optimizer_state(optimizer: torch.optim.Optimizer, model: nn.Module) -> dict[str, Any]:
    """Return the class name, rule settings and state. Only step counts are copied, to the CPU.

    If a custom optimizer's state cannot be saved, the result holds the reason instead, so that the checkpoint still
    keeps the weights.
    """
    header = {"name": type(optimizer).__name__, "rule": get_rule_settings(optimizer)}
    if isinstance(optimizer, CombinedOptimizer):
        return header | {"members": [build_named_optimizer_state(member, model) for member in optimizer.members]}
    if not is_built_in(optimizer):
        try:
            return header | build_custom_state(optimizer)
        except Exception as error:  # user code may raise anything
            reason = _describe_error(error)
            problem = f"the state of {type(optimizer).__name__} cannot be saved ({reason})"
            log_once(logger.warning, f"{problem}; checkpoints keep the weights, but cannot resume")
            return header | {"unsaved": reason}
    parameters = {
        name: {key: _to_cpu(value) if key == "step" else value for key, value in optimizer.state[p].items()}
        for name, p in model.named_parameters()
        if optimizer.state.get(p)
    }
    return header | {"parameters": parameters}


def _describe_error(error: Exception) -> str:
    return str(error) if isinstance(error, UnsupportedState) else describe_exception(error)


def load_optimizer_state(optimizer: torch.optim.Optimizer, model: nn.Module, saved: dict[str, Any]) -> None:
    """Load a state saved by the same kind of optimizer, keeping this optimizer's kernel, device and hyperparameters.

    Raises:
        CheckpointError: The optimizer, rule, parameters or shapes differ, or a custom optimizer's state is missing,
            unsafe or rejected by its class. A built-in optimizer is left unchanged.
    """
    name = type(optimizer).__name__
    actual, expected = (saved["name"], saved["rule"]), (name, get_rule_settings(optimizer))
    if actual != expected:
        raise CheckpointError(
            f"the checkpoint's optimizer is {actual[0]} {actual[1]}, but this run uses {expected[0]} {expected[1]}"
        )
    if isinstance(optimizer, CombinedOptimizer):
        for member, state in zip(optimizer.members, saved["members"], strict=True):
            load_optimizer_state(member, model, state)
    elif is_built_in(optimizer):
        _load_by_name(optimizer, model, saved)
    else:
        try:
            _load_custom(optimizer, model, saved)
        except CheckpointError:
            raise
        except Exception as error:  # user code may raise anything
            raise CheckpointError(
                f"the checkpoint's state of {name} cannot be loaded: {_describe_error(error)}. Its weights can still "
                "be evaluated. To train again from the start, use another run.name or delete the run folder."
            ) from error


def _load_custom(optimizer: torch.optim.Optimizer, model: nn.Module, saved: dict[str, Any]) -> None:
    if "unsaved" in saved:
        raise UnsupportedState(f"it was not saved, because of this error: {saved['unsaved']}")
    if "state_dict" in saved:
        load_custom_state(optimizer, saved)
        return
    build_codec(optimizer).decode(saved, None, "optimizer")  # rejects anything that the older format could not hold
    _load_by_name(optimizer, model, saved)
    for group in optimizer.param_groups:
        group[LR_FACTOR] = 1.0  # runs in the older format train all groups with one learning rate


def _load_by_name(optimizer: torch.optim.Optimizer, model: nn.Module, saved: dict[str, Any]) -> None:
    parameters = dict(model.named_parameters())
    for name, state in saved["parameters"].items():
        _check_shapes(name, state if type(optimizer) is torch.optim.AdamW else {}, parameters.get(name))
    state_dict = optimizer.state_dict()
    for group, saved_group in zip(state_dict["param_groups"], saved.get("groups", []), strict=False):
        group |= _clone_tensors(saved_group)
    indices = {p: i for i, p in enumerate(p for group in optimizer.param_groups for p in group["params"])}
    states = {indices[parameters[name]]: _clone_tensors(state) for name, state in saved["parameters"].items()}
    optimizer.load_state_dict(state_dict | {"state": states})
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
    group = optimizer.param_groups[0]
    return {key: group[key] for key in RULE_KEYS if key in group and type(group[key]) in (str, int, float)}


def _to_cpu(value: Any) -> Any:
    return value.cpu() if isinstance(value, Tensor) else value


def _clone_tensors(state: dict[str, Any]) -> dict[str, Any]:
    """Clone all tensors. torch keeps references to loaded tensors, and these may be backed by a memory-mapped file."""
    return {key: value.clone() if isinstance(value, Tensor) else value for key, value in state.items()}
