"""Per-group learning rates: each group follows the run's learning rate, times a constant factor."""

from __future__ import annotations

import torch
from torch import Tensor

from llama_c4.optim.combined import CombinedOptimizer

LR_FACTOR = "schedule_factor"
"""Group option: the group's peak learning rate divided by the run's. Groups without it have the factor 1."""


def set_lr(optimizer: torch.optim.Optimizer, lr: float | Tensor) -> None:
    """Set each group's learning rate to the run's learning rate `lr`, times the group's factor.

    Normally `lr` is a Python float. The optimizer step is not compiled, so changing the value causes no recompilation.
    For a step that is captured in a CUDA graph, `lr` must be a float32 scalar tensor on the device.
    """
    for group in optimizer.param_groups:
        factor = group.get(LR_FACTOR, 1.0)
        group["lr"] = lr if factor == 1 else lr * factor


def has_single_lr(optimizer: torch.optim.Optimizer) -> bool:
    """Check that one optimizer updates all parameters, and that all its groups get the run's learning rate."""
    is_combined = isinstance(optimizer, CombinedOptimizer)
    return not is_combined and all(group.get(LR_FACTOR, 1.0) == 1 for group in optimizer.param_groups)
