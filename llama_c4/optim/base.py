"""What optimizers of this package have in common: lists that are updated in one go, and the check of a saved state."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.errors import CheckpointError


@dataclass(frozen=True)
class Live:
    """A parameter of this run, with the group it is in."""

    parameter: Tensor
    group: Mapping[str, Any]


Shapes = Callable[[Live], Mapping[str, tuple[int, ...]]]
"""Parameter → key of its state, without `step`, → shape."""


def batches(
    group: Mapping[str, Any], states: MutableMapping[Tensor, Any], keys: Sequence[str]
) -> Iterable[list[Tensor]]:
    """Parameters with a gradient that are updated in one go: singly, or all that share device, dtype and count.

    Args:
        states: Of the optimizer; a parameter that has none yet gets one here.
        keys: Of its tensors, which start at 0.
    """
    alike: dict[Any, list[Tensor]] = {}
    for p in group["params"]:
        if p.grad is not None:
            if not states[p]:
                states[p] = {"step": 0} | {key: torch.zeros_like(p) for key in keys}
            alike.setdefault((p.device, p.dtype, states[p]["step"]) if group["foreach"] else p, []).append(p)
    return alike.values()


def check_saved(saved: Mapping[str, Any], groups: Sequence[Mapping[str, Any]], shapes: Shapes) -> None:
    """Every reason to refuse a saved state, before anything is touched.

    Args:
        saved: As `torch.optim.Optimizer.state_dict` makes it.
        groups: Those of the optimizer that shall take it; every group has its rule in `semantics`.
        shapes: Of this optimizer.
    Raises:
        CheckpointError: another rule, other parameters or shapes, a count or tensor that cannot be.
    """
    found_sizes = [len(group["params"]) for group in saved["param_groups"]]
    if found_sizes != (sizes := [len(group["params"]) for group in groups]):
        raise CheckpointError(f"the saved optimizer has groups of {found_sizes} parameters, and this run of {sizes}")
    live: dict[int, Live] = {}
    for found, group in zip(saved["param_groups"], groups, strict=True):
        if found.get("semantics") != group["semantics"]:
            raise CheckpointError(
                f"the saved optimizer has semantics={found.get('semantics')!r}, and this run {group['semantics']!r}"
            )
        live |= {index: Live(p, group) for index, p in zip(found["params"], group["params"], strict=True)}
    if unknown := set(saved["state"]) - set(live):
        raise CheckpointError(f"the saved optimizer has states of unknown parameters {sorted(unknown)}")
    for index, state in saved["state"].items():
        _check_state(f"optimizer state of parameter {index}", state, shapes(live[index]))


def _check_state(where: str, state: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]]) -> None:
    if set(state) != {"step", *shapes}:
        raise CheckpointError(f"{where}: keys {sorted(state)} are not {sorted({'step', *shapes})}")
    step = float(state["step"])
    if step < 0 or step != int(step):
        raise CheckpointError(f"{where}: step={state['step']!r} is no count of updates")
    for key, shape in shapes.items():
        value = state[key]
        if not isinstance(value, Tensor) or tuple(value.shape) != shape or not value.dtype.is_floating_point:
            raise CheckpointError(f"{where}: {key} is not of the shape {shape}")
        if not torch.isfinite(value).all():
            raise CheckpointError(f"{where}: {key} is not finite")
