"""A user's library: the objects that the drawn callbacks take from another module, an optimizer and a model."""

from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.model.llama import Llama


class SpikeClipper:
    """Scales a gradient back to half the running mean of the norms, like ZClip."""

    def __init__(self) -> None:
        self.first_norms: list[float] = []
        self.mean: float | None = None

    def step(self, model: nn.Module) -> None:
        gradients = [p.grad for p in model.parameters() if p.grad is not None]
        norm = float(nn.utils.get_total_norm(gradients))
        if self.mean is None:
            self.first_norms.append(norm)
            if len(self.first_norms) == 2:
                self.mean = sum(self.first_norms) / 2
            return
        self.mean = 0.8 * self.mean + 0.2 * norm
        for gradient in gradients:
            gradient.mul_(0.5 * self.mean / norm)


class Slotted:
    __slots__ = ("total",)

    def __init__(self) -> None:
        self.total = 0


class LaProp(torch.optim.Optimizer):
    """Normalizes the gradient before it takes the momentum."""

    def __init__(self, params: Any, lr: float, weight_decay: float = 0.0) -> None:
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay, "betas": (0.8, 0.9), "eps": 1e-4})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            for p in group["params"]:
                if p.grad is None:
                    continue
                state = self.state[p]
                state["v"] = beta2 * state.get("v", 0) + (1 - beta2) * p.grad**2
                state["m"] = beta1 * state.get("m", 0) + (1 - beta1) * p.grad / (state["v"].sqrt() + group["eps"])
                p.sub_(group["lr"] * (state["m"] + group["weight_decay"] * p))


class Damped(nn.Module):
    """Has plain attributes of several types, each of which changes its output."""

    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self.inner = inner
        self.factor = 0.5
        self.activation = "none"
        self.bounds: tuple[float, float] | None = None

    def forward(self, x: Tensor) -> Tensor:
        x = self.factor * self.inner(x)
        if self.activation == "tanh":
            x = x.tanh()
        return x if self.bounds is None else x.clamp(*self.bounds)


class DampedLlama(Llama):
    def __init__(self, config: Any, **options: Any) -> None:
        super().__init__(config, **options)
        self.norm = Damped(self.norm)


def restart(step: int) -> float:
    """Schedule two cycles, with a rate of zero between them."""
    return abs(step - 5) / 6
