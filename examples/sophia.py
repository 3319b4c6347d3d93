"""Sophia-G (Liu et al. 2023, arXiv:2305.14342), which needs the gradient of another loss.

llama-c4 train --config-dir conf experiment=demo optim=sophia

Its settings are in conf/optim/sophia.yaml. The authors' code estimates the Hessian on a further batch, whereas the
closure uses the update's own batch.
"""

import torch
import torch.nn.functional as F


def sampled_loss(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Compute each token's cross-entropy, [B, T], for a label that is drawn from the model's own prediction."""
    flat_logits = logits.flatten(0, 1)  # [B·T, V]
    labels = torch.multinomial(flat_logits.detach().softmax(-1), 1).squeeze(1)
    return F.cross_entropy(flat_logits, labels, reduction="none").view_as(targets)


class Sophia(torch.optim.Optimizer):
    """m ← β1 m + (1 − β1) g, followed by θ ← θ − lr · (clip(m / max(γ h, ε), ±1) + λ θ).

    Every `interval` updates, starting with the first, h ← β2 h + (1 − β2) n ĝ² estimates the Hessian's diagonal. Here
    ĝ is the gradient of the mean of `sampled_loss`, and n is `batch_tokens`, the size of a full batch.
    """

    def __init__(
        self,
        params,
        lr: float,
        batch_tokens: int,
        betas: tuple[float, float] = (0.96, 0.99),
        gamma: float = 0.05,
        eps: float = 1e-12,
        weight_decay: float = 0.0,
        interval: int = 10,
    ) -> None:
        super().__init__(params, {"lr": lr, "betas": betas, "gamma": gamma, "eps": eps, "weight_decay": weight_decay})
        self.batch_tokens = batch_tokens
        self.interval = interval
        self.num_steps = 0  # checkpoints save numeric attributes

    @torch.no_grad()
    def step(self, closure) -> None:  # training passes a closure because this parameter has no default
        active = [(p, group) for group in self.param_groups for p in group["params"] if p.grad is not None]
        for p, group in active:
            state = self.state[p]
            if not state:
                state["momentum"] = torch.zeros_like(p)
                state["hessian"] = torch.zeros_like(p)
            state["momentum"].lerp_(p.grad, 1 - group["betas"][0])

        if self.num_steps % self.interval == 0:
            closure(sampled_loss)  # replaces every p.grad by ĝ
            for p, group in active:
                if p.grad is not None:
                    self.state[p]["hessian"].lerp_(self.batch_tokens * p.grad.square(), 1 - group["betas"][1])
        self.num_steps += 1

        for p, group in active:
            state = self.state[p]
            curvature = (group["gamma"] * state["hessian"]).clamp_(min=group["eps"])
            direction = (state["momentum"] / curvature).clamp_(-1, 1)
            p.mul_(1 - group["lr"] * group["weight_decay"]).add_(direction, alpha=-group["lr"])
