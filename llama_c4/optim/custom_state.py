"""Save and load a custom optimizer through its own `state_dict` and `load_state_dict`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from llama_c4.optim.group_lrs import LR_FACTOR
from llama_c4.optim.state_encoding import GENERATOR_TYPES, StateCodec, UnsupportedState

KERNEL_OPTION = "foreach"
"""The option that `runtime.optimizer_kernel` sets. It may change on resume, so its saved value is ignored."""


def build_codec(optimizer: torch.optim.Optimizer) -> StateCodec:
    """Build the codec for an optimizer's state."""
    return StateCodec(type(optimizer), [p for group in optimizer.param_groups for p in group["params"]])


def build_custom_state(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Encode the optimizer's state dict, and the counters and generators that it keeps as attributes.

    Raises:
        UnsupportedState: The state contains a value that a checkpoint cannot hold.
    """
    codec = build_codec(optimizer)
    attributes = {name: value for name, value in vars(optimizer).items() if _is_saved_attribute(name, value)}
    return {
        "state_dict": codec.encode(optimizer.state_dict(), "state_dict()"),
        "attributes": codec.encode(attributes, "self"),
        "lr_factors": [group.get(LR_FACTOR, 1.0) for group in optimizer.param_groups],
    }


def _is_saved_attribute(name: str, value: Any) -> bool:
    """Check for a number or random generator. Many classes keep these, such as `self.step_count`, outside `state`."""
    is_number = type(value) in (bool, int, float) or (type(value) is Tensor and value.dim() == 0)
    return name != KERNEL_OPTION and (is_number or type(value) in GENERATOR_TYPES)


def load_custom_state(optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> None:
    """Load the result of `build_custom_state`. The class's `load_state_dict` may raise anything.

    Raises:
        UnsupportedState: The state cannot be restored safely. The optimizer is left unchanged.
    """
    codec = build_codec(optimizer)
    state_dict = codec.decode(saved["state_dict"], optimizer.state_dict(), "state_dict()")
    attributes = codec.decode(saved["attributes"], None, "self")
    for name, value in attributes.items():
        if not _is_saved_attribute(name, value) or callable(getattr(optimizer, name, None)):
            raise UnsupportedState(f"self.{name} is not a counter or generator of this optimizer")
    kernels = [{key: group[key] for key in group.keys() & {KERNEL_OPTION}} for group in optimizer.param_groups]
    with _keep_state_types(optimizer):
        optimizer.load_state_dict(state_dict)
    vars(optimizer).update(attributes)
    for group, kernel, factor in zip(optimizer.param_groups, kernels, saved["lr_factors"], strict=True):
        group.pop(KERNEL_OPTION, None)
        group |= kernel | {LR_FACTOR: factor}


@contextmanager
def _keep_state_types(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Keep torch's `Optimizer.load_state_dict` from converting the per-parameter state.

    It casts every tensor to the parameter's dtype, and rebuilds every iterable from its items, which corrupts strings
    and drops the length limit of a deque. The hooks pass the state around that step, after the class's own preparation
    and before its own corrections.
    """
    if not hasattr(optimizer, "_optimizer_load_state_dict_pre_hooks"):  # a wrapper that skips the base constructor
        yield
        return
    withheld: dict[Tensor, Any] = {}

    def withhold(optimizer: torch.optim.Optimizer, state_dict: dict[str, Any]) -> dict[str, Any]:
        indices = [index for group in state_dict["param_groups"] for index in group["params"]]
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        state = dict(state_dict["state"])
        withheld.update({p: state.pop(i) for i, p in zip(indices, parameters, strict=False) if i in state})
        return state_dict | {"state": state}

    with (
        optimizer.register_load_state_dict_pre_hook(withhold),
        optimizer.register_load_state_dict_post_hook(lambda loaded: loaded.state.update(withheld), prepend=True),
    ):
        yield
