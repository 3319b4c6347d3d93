"""The edge of stability: the curvature up to which an optimizer settles on a quadratic.

On a loss of curvature h the update x ← x - lr · direction / preconditioner settles where lr · h / preconditioner is
below a threshold. Above that x changes its sign in every update and grows; with the momentum that an alternating
gradient leaves:

| optimizer | threshold | preconditioner |
|---|---|---|
| sgd | 2 | 1 |
| heavy_ball | 2 (1 + β) | 1 |
| nesterov | 2 (1 + β) / (1 + 2β) | 1 |
| AdamW, t updates done | 2 (1 + β1) / (1 - β1) | (1 - β1^t) (sqrt(v / (1 - β2^t)) + eps) |

So the curvature is at most 2/lr for gradient descent and 38/lr for AdamW with β1 = 0.9 (Cohen et al. 2021, 2022: arXiv
2103.00065, 2207.14484). AdamW's preconditioner moves on with the gradients. The Adam of `optim=speedrun` has the same
line. Decoupled decay lowers the threshold by the fraction lr·wd/2.

In several dimensions the edge lies where S H S has the largest eigenvalue 1, with the diagonal matrix

    S = sqrt(lr / (threshold · preconditioner)), element by element.

Parameters that a matrix optimizer orthogonalizes have no preconditioner, and neither has descent by signs, which never
settles but ends in steps of length lr: see `dynamics.norm_sharpness`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.optim.matrix_optimizer import MatrixOptimizer
from llama_c4.optim.sgd import Descent

CRITICAL: dict[str, Callable[[float], float]] = {
    "sgd": lambda beta: 2.0,
    "heavy_ball": lambda beta: 2 * (1 + beta),
    "nesterov": lambda beta: 2 * (1 + beta) / (1 + 2 * beta),
    "adamw": lambda beta: 2 * (1 + beta) / (1 - beta),
}
"""Optimizer → threshold as a function of its momentum."""


def stability_scale(optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]) -> Tensor:
    """S of every element at this moment, [D] in the order of the parameters.

    0 where an element cannot move: AdamW's v is still 0 (a token that was never met), the parameter belongs to a matrix
    rule or to no group. So the others are taken with these held fixed. NaN before AdamW's second update: until then v
    is missing, or the square of a single gradient, beside whose smallest elements every curvature is huge.

    Raises:
        ValueError: an optimizer without a known edge.
    """
    squares = ((ratio or 0.0) * inverse for ratio, inverse in _parts(optimizer, parameters))
    return torch.cat([square.flatten() for square in squares]).sqrt_()


def preconditioner(optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]) -> float | Tensor | None:
    """What leads to the preconditioned sharpness λ_max(P^-1/2 H P^-1/2), with AdamW's preconditioner P.

    Returns:
        lr / threshold where all that has a preconditioner shares it: λ_max(S H S) over it is the sharpness. Else the
        diagonal P^-1/2, [D], with 0 and NaN as in S. None for an optimizer without a preconditioner.
    """
    if not isinstance(optimizer, MatrixOptimizer | torch.optim.AdamW):
        return None
    parts = list(_parts(optimizer, parameters))
    ratios = {ratio for ratio, _ in parts if ratio is not None}
    if not ratios:
        return None
    if len(ratios) == 1 and (shared := ratios.pop()):  # 0 where the learning rate is 0
        return shared
    return torch.cat([inverse.flatten() for _, inverse in parts]).sqrt_()


def _parts(
    optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]
) -> Iterator[tuple[float | None, Tensor]]:
    """lr / threshold and 1 / preconditioner of every parameter; None and 0 for one that is held fixed."""
    groups = {id(p): group for group in optimizer.param_groups for p in group["params"]}
    for p in parameters:
        group = groups.get(id(p))
        match optimizer:
            case _ if group is None:
                yield None, torch.zeros_like(p)
            case Descent() if (form := group["semantics"].split("/")[0]) in CRITICAL:
                yield group["lr"] / CRITICAL[form](group["momentum"]), torch.ones_like(p)
            case MatrixOptimizer() if group["role"] == "matrix":
                yield None, torch.zeros_like(p)
            case MatrixOptimizer() | torch.optim.AdamW():
                lr = group["lr"] * group.get("lr_ratio", 1.0)
                yield lr / CRITICAL["adamw"](group["betas"][0]), _inverse(optimizer.state.get(p, {}), p, group)
            case _:
                raise ValueError(f"no edge of stability is known for {type(optimizer).__name__} in this form")


def _inverse(state: dict[str, Any], p: nn.Parameter, group: dict[str, Any]) -> Tensor:
    """1 / AdamW's preconditioner; 0 where v is 0."""
    updates = float(state.get("step", 0))
    if updates < 2:
        return torch.full_like(p, math.nan)
    beta1, beta2 = group["betas"]
    squares = state["exp_avg_sq"]
    eps = group["eps"]
    if group.get("role") == "adam":  # which adds it before the correction
        eps /= math.sqrt(1 - beta2**updates)
    adaptive = (squares / (1 - beta2**updates)).sqrt_().add_(eps)
    return adaptive.mul_(1 - beta1**updates).reciprocal_().masked_fill_(squares == 0, 0)
