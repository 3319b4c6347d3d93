"""Evaluation weights: a moving average of the weights, or those of an optimizer that has `train()` and `eval()`.

Such an optimizer, like a schedule-free one (arXiv 2405.15682), takes gradients at the training weights y, but its
result is an average x. `eval()` overwrites the parameters with x, and `train()` converts them back. That round trip
rounds, so y is restored from a copy instead.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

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
            for p, copy in zip(parameters, copies, strict=True):
                p.copy_(copy)
            self.substitute(dict(zip(parameters, evaluation_weights, strict=True)))

    def substitute(self, weights: Mapping[Tensor, Tensor]) -> None:
        """Give parameters that hold their training weights these weights instead, until `deactivate` is called."""
        for p, values in weights.items():
            substitute = values.to(p.dtype)
            self._training_weights[p] = p.data
            p.data = substitute
        self.are_active = True

    def deactivate(self) -> None:
        """Give the parameters their training weights."""
        while self._training_weights:
            p, weights = self._training_weights.popitem()
            p.data = weights
        self.are_active = False


class WeightEma:
    """An exponential moving average (EMA) e of a model's parameters θ, whose half-life grows with the run.

    After update t, e ← β·e + (1 − β)·θ with β = 2^(−1 / (half_life · t)). The first call of `update` sets e = θ.

    Attributes:
        parameters: Name → θ, for the floating-point parameters. Buffers are not averaged.
        averages: Name → e, in at least float32, because bfloat16 would round small steps away. Empty until `update`.
        is_evaluated: True if the averages are the run's evaluation weights, and not only a second measurement.
    """

    def __init__(self, model: nn.Module, half_life: float, *, is_evaluated: bool = False) -> None:
        self.is_evaluated = is_evaluated
        self.parameters = {name: p for name, p in model.named_parameters() if p.is_floating_point()}
        self.averages: dict[str, Tensor] = {}
        self._half_life = half_life

    def load(self, weights: Mapping[str, Tensor]) -> None:
        """Replace the averages with copies of these weights."""
        self.averages = {}
        for name, values in weights.items():
            p = self.parameters[name]
            average = torch.empty_like(p, dtype=torch.promote_types(p.dtype, torch.float32))
            self.averages[name] = average.copy_(values.detach())

    @torch.no_grad()
    def update(self, number: int) -> None:
        """Add the parameters after the update with this one-based number, without host synchronization."""
        if not self.averages:
            self.load(self.parameters)
            return
        weights = [self.parameters[name].to(average.dtype) for name, average in self.averages.items()]
        beta = 2 ** (-1 / (self._half_life * number))
        torch._foreach_lerp_(list(self.averages.values()), weights, 1 - beta)
