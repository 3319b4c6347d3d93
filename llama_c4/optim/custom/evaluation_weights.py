"""Evaluation weights of optimizers that have `train()` and `eval()`, such as schedule-free ones (arXiv 2405.15682).

Such an optimizer takes gradients at the training weights y, but its result is an average x. `eval()` overwrites the
parameters with x, and `train()` converts them back. That round trip rounds, so y is restored from a copy instead.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from llama_c4.optim.optimizer import list_members
from llama_c4.runtime.seeding import preserve_rng_state


def has_modes(optimizer: torch.optim.Optimizer) -> bool:
    """Check whether an optimizer has the methods `train` and `eval`."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))


class EvaluationWeights:
    """Switches a model between its training and evaluation weights. Does nothing for an ordinary optimizer.

    The parameters are pointed at other memory instead of being overwritten, so a state dict that was taken before a
    switch keeps its values. A copy of the model would not do: closures in it would still refer to the original.

    Attributes:
        are_active: True while the parameters hold the evaluation weights.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizers: list[Any] = [member for member in list_members(optimizer) if has_modes(member)]
        self._training_weights: dict[Tensor, Tensor] = {}
        self.are_active = False

    @property
    def are_separate(self) -> bool:
        """True if the evaluation weights differ from the training weights once the optimizer has stepped."""
        return bool(self._optimizers)

    @torch.no_grad()
    def activate(self) -> None:
        """Give the parameters their evaluation weights, until `deactivate` is called.

        The optimizer must have taken a step. Before that, `eval()` fails for some classes.
        """
        if self.are_active:
            return
        for optimizer in self._optimizers:
            parameters = [p for group in optimizer.param_groups for p in group["params"]]
            copies = [p.detach().clone() for p in parameters]
            with preserve_rng_state(parameters[0].device):  # the conversions may round stochastically
                optimizer.eval()
                evaluation_weights = [p.detach().clone() for p in parameters]
                optimizer.train()
            for p, copy, weights in zip(parameters, copies, evaluation_weights, strict=True):
                p.copy_(copy)
                self._training_weights[p], p.data = p.data, weights
            self.are_active = True

    def deactivate(self) -> None:
        """Give the parameters their training weights."""
        while self._training_weights:
            p, weights = self._training_weights.popitem()
            p.data = weights
        self.are_active = False
