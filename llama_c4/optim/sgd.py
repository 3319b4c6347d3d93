"""SGD, heavy-ball momentum, Nesterov momentum and sign descent (Signum), with decoupled weight decay.

With gradient g and a momentum buffer m that starts at 0, the update is x ← (1 − lr·wd) x − lr·d, where d is

    sgd         g
    heavy_ball  m, after m ← β m + g
    nesterov    g + β m, after m ← β m + g
    sign        sign(m), after m ← β m + (1 − β) g; sign(0) = 0

Sources: Polyak 1964 (heavy ball); Sutskever et al. 2013 (Nesterov); Bernstein et al. 2018 (Signum).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from llama_c4.optim.base import GroupedParameter, check_optimizer_state, group_for_foreach

Direction = Callable[[list[Tensor], list[Tensor], float], list[Tensor]]
"""Maps (gradients, momentum buffers, β) to update directions, updating the buffers in place."""


def _gradient(grads: list[Tensor], momenta: list[Tensor], beta: float) -> list[Tensor]:
    return grads


def _heavy_ball(grads: list[Tensor], momenta: list[Tensor], beta: float) -> list[Tensor]:
    torch._foreach_mul_(momenta, beta)
    torch._foreach_add_(momenta, grads)
    return momenta


def _nesterov(grads: list[Tensor], momenta: list[Tensor], beta: float) -> list[Tensor]:
    return list(torch._foreach_add(grads, _heavy_ball(grads, momenta, beta), alpha=beta))


def _sign(grads: list[Tensor], momenta: list[Tensor], beta: float) -> list[Tensor]:
    torch._foreach_lerp_(momenta, grads, 1 - beta)
    return list(torch._foreach_sign(momenta))


DIRECTIONS: dict[str, Direction] = {
    "sgd": _gradient,
    "heavy_ball": _heavy_ball,
    "nesterov": _nesterov,
    "sign": _sign,
}


class Descent(torch.optim.Optimizer):
    """SGD and its momentum variants; see the module docstring for the update rules.

    Per-parameter state: `step` (int) and, except for sgd, `momentum`. Checkpoints store the name of this class.
    """

    def __init__(
        self, params: Iterable[Any], *, variant: str, lr: float, momentum: float, weight_decay: float, foreach: bool
    ) -> None:
        """Create the optimizer.

        Args:
            params: Parameters or parameter groups.
            variant: A key of `DIRECTIONS`.
            lr: Learning rate. The schedule overwrites it in the groups before each step.
            momentum: β; ignored by sgd.
            weight_decay: Decoupled weight decay.
            foreach: Use multi-tensor operations.
        """
        defaults = {"lr": lr, "momentum": momentum, "weight_decay": weight_decay, "foreach": foreach}
        super().__init__(params, defaults | {"semantics": f"{variant}/1"})
        self._direction = DIRECTIONS[variant]
        self._keys = () if variant == "sgd" else ("momentum",)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Apply one update to every parameter that has a gradient."""
        for group in self.param_groups:
            for params in group_for_foreach(group, self.state, self._keys):
                self._update(params, group)

    def _update(self, params: list[Tensor], group: dict[str, Any]) -> None:
        grads = [p.grad for p in params if p.grad is not None]
        momenta = [self.state[p][key] for key in self._keys for p in params]
        directions = self._direction(grads, momenta, group["momentum"])
        torch._foreach_mul_(params, 1 - group["lr"] * group["weight_decay"])
        torch._foreach_add_(params, directions, alpha=-group["lr"])
        for p in params:
            self.state[p]["step"] += 1

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Validate and load a saved state. If validation fails, the optimizer is left unchanged."""
        check_optimizer_state(state_dict, self.param_groups, self._shapes)
        super().load_state_dict(state_dict)

    def _shapes(self, entry: GroupedParameter) -> dict[str, tuple[int, ...]]:
        return dict.fromkeys(self._keys, tuple(entry.parameter.shape))
