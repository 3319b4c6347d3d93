"""The Adam variant of the NanoGPT speedrun (modded-nanogpt), with cautious weight decay proportional to lr².

Source: the speedrun's record no. 360. Cautious (or gated) weight decay applies only to elements that the update moves
towards zero. For parameter x, gradient g and one-based update n:

    m ← β1 m + (1 − β1) g;   v ← β2 v + (1 − β2) g²
    u = lr · sqrt(1 − β2ⁿ) / (1 − β1ⁿ) · m / (sqrt(v) + eps)
    x ← x − u − 1[u·x > 0] · lr² · wd · x
"""

from __future__ import annotations

import math

import torch
from torch import Tensor


def gated_adam_(
    x: Tensor,
    g: Tensor,
    m: Tensor,
    v: Tensor,
    *,
    n: int,
    lr: float,
    betas: tuple[float, float],
    eps: float,
    weight_decay: float,
) -> None:
    """Update the parameter x and its moments m and v in place."""
    beta1, beta2 = betas
    m.lerp_(g, 1 - beta1)
    v.mul_(beta2).addcmul_(g, g, value=1 - beta2)
    u = v.sqrt().add_(eps)
    torch.div(m, u, out=u).mul_(lr * math.sqrt(1 - beta2**n) / (1 - beta1**n))
    if weight_decay:
        u.addcmul_(x, (u * x).gt_(0), value=lr**2 * weight_decay)
    x.sub_(u)
