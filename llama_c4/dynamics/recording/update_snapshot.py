"""Snapshot of one update: its gradient, the weights before it and the weight change.

Notation: D = number of parameters.
"""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.dynamics.flat_params import FlatLayout


@dataclass(eq=False)
class Snapshot:
    """Values captured from one update. The field names are checkpoint keys.

    Attributes:
        number: One-based update number.
        targets: Number of training tokens consumed before the update.
        lr: Learning rate.
        loss: Mean loss over the update's batch, before the step.
        gradient: Gradient of `loss` before clipping, [D].
        weights: Weights before the step, [D]; None once the update has been measured.
        change: u = weights after - weights before, [D]; None until the step is taken.
        group_lrs: The `lr` of each parameter group, which a callback may have changed; None in older checkpoints.
    """

    number: int
    targets: int
    lr: float
    loss: float
    gradient: Tensor
    weights: Tensor | None
    change: Tensor | None = None
    group_lrs: list[float] | None = None

    def state_dict(self) -> dict[str, Any]:
        """Return the fields as a dict. Tensors are not copied."""
        return {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}

    @classmethod
    def from_state(cls, state: dict[str, Any], device: torch.device) -> Snapshot:
        """Rebuild a snapshot from `state_dict`, moving its tensors to `device`."""
        values: dict[str, Any] = {key: v.to(device) if isinstance(v, Tensor) else v for key, v in state.items()}
        return cls(**values)


def flatten_gradient(parameters: Sequence[nn.Parameter], layout: FlatLayout, gradients: Sequence[Tensor]) -> Tensor:
    """Flatten the gradients of the parameters that have a `.grad` into [D], with zeros for unused parameters."""
    if len(gradients) < len(parameters):
        remaining = iter(gradients)
        gradients = [torch.zeros_like(p) if p.grad is None else next(remaining) for p in parameters]
    return layout.flatten(gradients)
