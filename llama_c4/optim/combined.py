"""Several optimizers for disjoint parameters, presented as one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor


class CombinedOptimizer(torch.optim.Optimizer):
    """Steps its members in order. Checkpoints store the name of this class.

    Attributes:
        members: The main optimizer, followed by those of the parameter groups.
    """

    def __init__(self, members: Sequence[torch.optim.Optimizer]) -> None:
        # The base constructor would assign `param_groups` and `state`, which the members replace when they are loaded.
        self.members = list(members)
        self.__setstate__({"defaults": {}})

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The groups of all members."""
        return [group for member in self.members for group in member.param_groups]

    @property
    def state(self) -> defaultdict[Tensor, Any]:  # type: ignore[override]
        """The per-parameter state of all members."""
        return defaultdict(dict, {p: state for member in self.members for p, state in member.state.items()})

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Apply one update with each member."""
        for member in self.members:
            member.step()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of all members."""
        for member in self.members:
            member.zero_grad(set_to_none=set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """Return the members' state dicts."""
        return {"members": [member.state_dict() for member in self.members]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the members' state dicts."""
        for member, state in zip(self.members, state_dict["members"], strict=True):
            member.load_state_dict(state)


def list_members(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """List the members of a combined optimizer, or else only the optimizer itself."""
    return optimizer.members if isinstance(optimizer, CombinedOptimizer) else [optimizer]
