"""A Muon to edit (Jordan et al. 2024). With its settings in conf/optim/my_muon.yaml, it trains like `optim=muon`.

llama-c4 train --config-dir conf experiment=demo optim=my_muon
"""

import math

import torch


def orthogonalize(matrix: torch.Tensor, steps: int) -> torch.Tensor:
    """Move all singular values to about 1 with Newton-Schulz iterations, and keep the singular vectors."""
    a, b, c = 3.4445, -4.7750, 2.0315
    is_tall = matrix.shape[0] >= matrix.shape[1]
    x = matrix.T if is_tall else matrix  # so that x xᵀ is the smaller product
    x = x / x.norm().clamp(min=1e-7)
    for _ in range(steps):
        gram = x @ x.T
        x = a * x + (b * gram + c * gram @ gram) @ x
    return x.T if is_tall else x


class Muon(torch.optim.Optimizer):
    """m ← μ m + (1 − μ) g, followed by W ← (1 − lr λ) W − lr · scale · orthogonalize(μ m + (1 − μ) g)."""

    def __init__(self, params, lr: float, momentum: float = 0.95, ns_steps: int = 5, weight_decay: float = 0.0) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "ns_steps": ns_steps, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None) -> None:
        for group in self.param_groups:
            lr = group["lr"]
            momentum = group["momentum"]
            for p in group["params"]:
                if p.grad is None:
                    continue
                state = self.state[p]
                if not state:
                    state["momentum"] = torch.zeros_like(p)

                # lerp(a, b, w) is (1 − w) a + w b.
                state["momentum"].lerp_(p.grad, 1 - momentum)
                nesterov = torch.lerp(p.grad, state["momentum"], momentum)
                direction = orthogonalize(nesterov, group["ns_steps"])

                scale = 0.2 * math.sqrt(max(p.shape))  # gives the update AdamW's RMS (Liu et al. 2025)
                p.mul_(1 - lr * group["weight_decay"])
                p.add_(direction, alpha=-lr * scale)
