"""What is kept of an update: its gradient, what it did to the weights, and the weights before it.

Letters: D parameters.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.dynamics.flat_params import FlatLayout


@dataclass(eq=False)
class Snapshot:
    """One update, as it was seen.

    Attributes:
        number: One-based.
        targets: Consumed before it.
        lr: Its learning rate.
        loss: Mean over the whole update, at the weights before it.
        gradient: Of that loss, before clipping, [D].
        weights: Before the step, [D]; None once the update was measured.
        change: u, weights after - weights before, [D]; None until the step is made.
    """

    number: int
    targets: int
    lr: float
    loss: float
    gradient: Tensor
    weights: Tensor | None
    change: Tensor | None = None

    def state_dict(self) -> dict[str, Any]:
        """Live tensors and numbers."""
        return {field.name: getattr(self, field.name) for field in dataclasses.fields(self)}

    @classmethod
    def from_state(cls, state: dict[str, Any], device: torch.device) -> Snapshot:
        """What `state_dict` gave, on a device."""
        values: dict[str, Any] = {key: v.to(device) if isinstance(v, Tensor) else v for key, v in state.items()}
        return cls(**values)


@contextmanager
def weights_at(parameters: Sequence[nn.Parameter], layout: FlatLayout, weights: Tensor) -> Iterator[None]:
    """Let parameters have other values [D] inside; they get their own back bit for bit, after an error too."""
    own = [p.detach().clone() for p in parameters]
    try:
        _set(parameters, layout.views(weights))
        yield
    finally:
        _set(parameters, own)


@torch.no_grad()
def _set(parameters: Sequence[nn.Parameter], values: Sequence[Tensor]) -> None:
    for p, value in zip(parameters, values, strict=True):
        p.copy_(value)
