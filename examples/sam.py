"""Sharpness-aware minimization (SAM; Foret et al. 2021, arXiv:2010.01412) with AdamW. It needs a second gradient.

llama-c4 train experiment=demo optim._target_=sam.SAM optim.weight_decay=0.1 optim.rho=0.05
"""

import torch


class SAM(torch.optim.AdamW):
    """Take AdamW's step from θ, with the gradient at θ + ρ g / |g| instead of the gradient g at θ."""

    def __init__(
        self, params, lr: float, rho: float = 0.05, betas: tuple[float, float] = (0.9, 0.98), weight_decay: float = 0.0
    ) -> None:
        super().__init__(params, lr, betas, weight_decay=weight_decay)
        self.rho = rho

    @torch.no_grad()
    def step(self, closure) -> None:  # training passes a closure because this parameter has no default
        params = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        weights = [p.clone() for p in params]
        norm = torch.nn.utils.get_total_norm([p.grad for p in params])
        scale = self.rho / norm.clamp(min=1e-12)
        for p in params:
            p.add_(scale * p.grad)

        closure()  # replaces every p.grad by the gradient at the moved weights
        for p, weight in zip(params, weights, strict=True):
            p.copy_(weight)
        super().step()
