"""Local steps and outer momentum: workers mix only every H updates, through an outer optimizer.

A round consists of H updates, in which worker i's local (inner) optimizer moves its parameters from the anchor x_i to
y_i. With outer learning rate η, outer momentum μ and mixing matrix W, the round ends with

    z = x + η (y - x)
    x ← W [z + μ (z - z⁻)]        z⁻ is the previous round's z, initially x

Only the vector in brackets is communicated. On the complete graph this is DiLoCo (Douillard et al. 2023, arXiv
2311.08105): SGD with Nesterov momentum on the pseudo-gradient x - mean(y). With η = 1 and μ = 0 it is x ← W y, local
SGD with gossip, which needs no `OuterOptimizer`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from llama_c4.config.schema import OuterConfig


@dataclass(frozen=True)
class MixingSchedule:
    """Divides a run's updates into rounds, each of which ends with a mixing.

    Attributes:
        local_steps: Updates per round, H.
        num_updates: Length of the run, whose last update ends a round even if that round is shorter. None if unknown.
    """

    local_steps: int = 1
    num_updates: int | None = None

    def round_index(self, update_index: int) -> int:
        """Return the zero-based round that contains a zero-based update. It selects the topology's mixing matrix."""
        return update_index // self.local_steps

    def ends_round(self, update_index: int) -> bool:
        """Check whether the workers mix in this zero-based update."""
        return (update_index + 1) % self.local_steps == 0 or update_index + 1 == self.num_updates


EVERY_UPDATE = MixingSchedule()


class OuterOptimizer:
    """Outer momentum for n workers. Rows are independent, so they may be any subset of a run's workers.

    Attributes:
        state: `anchor` (x) and `previous` (z⁻), each [n, D]. The tensors are updated in place.
    """

    def __init__(self, config: OuterConfig, parameters: Tensor) -> None:
        """Start at `parameters`, [n, D], with zero momentum."""
        self._lr, self._momentum = config.lr, config.momentum
        self.state = {name: parameters.detach().clone() for name in ("anchor", "previous")}

    @torch.no_grad()
    def step_(self, parameters: Tensor, mix_: Callable[[Tensor], None]) -> None:
        """End a round, without temporary tensors or host synchronization.

        Args:
            parameters: The workers' parameters y, [n, D]. They are replaced by the new anchor.
            mix_: Applies W to its argument, `parameters`, in place.
        """
        anchor, previous = self.state["anchor"], self.state["previous"]
        z = anchor.lerp_(parameters, self._lr)
        torch.lerp(z, previous, -self._momentum, out=parameters)
        previous.copy_(z)
        mix_(parameters)
        anchor.copy_(parameters)

    @torch.no_grad()
    def restart(self, parameters: Tensor, row: int | slice = slice(None)) -> None:
        """Move the anchor of a row, or of all rows, to `parameters` [n, D] and discard its momentum."""
        for tensor in self.state.values():
            tensor[row].copy_(parameters[row])
