"""Edge of stability: the largest curvature at which an optimizer converges on a quadratic.

For curvature h, the update x ← x - lr · direction / preconditioner converges if lr · h / preconditioner is below a
threshold. Above it, x oscillates with growing amplitude. The threshold depends on the momentum:

| optimizer | threshold | preconditioner |
|---|---|---|
| sgd | 2 | 1 |
| heavy_ball | 2 (1 + β) | 1 |
| nesterov | 2 (1 + β) / (1 + 2β) | 1 |
| AdamW after t updates | 2 (1 + β1) / (1 - β1) | (1 - β1^t) (sqrt(v / (1 - β2^t)) + eps) |

The critical curvature is thus 2/lr for gradient descent, and 38/lr for AdamW with β1 = 0.9 (Cohen et al. 2021, 2022:
arXiv 2103.00065, 2207.14484). AdamW's preconditioner changes during training. The Adam variant of `optim=speedrun` has
the same threshold as AdamW. Decoupled weight decay lowers the threshold by the fraction lr·wd/2.

In higher dimensions, the edge is reached when the largest eigenvalue of S H S is 1, with the Hessian H and the diagonal
matrix

    S = sqrt(lr / (threshold · preconditioner)).

This analysis does not apply to orthogonalized (Muon-style) updates, which have no such preconditioner, or to sign
descent, which never converges and keeps taking steps of size lr. `dynamics.estimators.norm_sharpness` covers these
optimizers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from llama_c4.optim.matrix_optimizer import MatrixOptimizer
from llama_c4.optim.named_state import is_built_in
from llama_c4.optim.sgd import Descent

THRESHOLDS: dict[str, Callable[[float], float]] = {
    "sgd": lambda beta: 2.0,
    "heavy_ball": lambda beta: 2 * (1 + beta),
    "nesterov": lambda beta: 2 * (1 + beta) / (1 + 2 * beta),
    "adamw": lambda beta: 2 * (1 + beta) / (1 - beta),
}
"""Stability threshold of each optimizer as a function of its momentum."""


def compute_stability_scale(optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]) -> Tensor:
    """Compute the diagonal of S for the current optimizer state, flattened and concatenated in parameter order, [D].

    An entry is 0 if AdamW's second moment v is still 0 (e.g. for an unseen token), or if the parameter is
    orthogonalized, frozen or unused. A zero excludes that element from S H S. AdamW entries are NaN until two updates
    are complete. Before that, v is missing or is the square of a single gradient, whose smallest elements would make
    any curvature look huge.

    Raises:
        ValueError: No stability threshold is known for the optimizer.
    """
    squares = ((ratio or 0.0) * inverse for ratio, inverse in _iter_scale_factors(optimizer, parameters))
    return torch.cat([square.flatten() for square in squares]).sqrt_()


def compute_preconditioner_factor(
    optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]
) -> float | Tensor | None:
    """Return the factor needed for the sharpness λ_max(P^-1/2 H P^-1/2) under AdamW's preconditioner P.

    Returns:
        The scalar lr / threshold if all preconditioned parameters share it; the sharpness is then λ_max(S H S) divided
        by this scalar. Otherwise the diagonal of P^-1/2, [D], with 0 and NaN as in `compute_stability_scale`. None if
        the optimizer has no preconditioner.
    """
    if type(optimizer) not in (MatrixOptimizer, torch.optim.AdamW):
        return None
    factors = list(_iter_scale_factors(optimizer, parameters))
    ratios = {ratio for ratio, _ in factors if ratio is not None}
    if not ratios:
        return None
    if len(ratios) == 1 and (shared := ratios.pop()):  # falsy if the learning rate is 0
        return shared
    return torch.cat([inverse.flatten() for _, inverse in factors]).sqrt_()


def _iter_scale_factors(
    optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]
) -> Iterator[tuple[float | None, Tensor]]:
    """Yield (lr / threshold, 1 / preconditioner) for each parameter, or (None, 0) if it is excluded from S."""
    groups = {id(p): group for group in optimizer.param_groups for p in group["params"]}
    steps = {id(p): float(optimizer.state.get(p, {}).get("step", 0)) for p in parameters if is_built_in(optimizer)}
    is_past_start = max(steps.values(), default=0) >= 2  # then a parameter with fewer steps is rarely or never used
    for p in parameters:
        group = groups.get(id(p))
        match optimizer:
            case _ if not is_built_in(optimizer):
                raise ValueError(f"no edge of stability is known for {type(optimizer).__name__}")
            case _ if group is None or (is_past_start and steps[id(p)] < (1 if isinstance(optimizer, Descent) else 2)):
                yield None, torch.zeros_like(p)
            case Descent() if (variant := group["semantics"].split("/")[0]) in THRESHOLDS:
                yield group["lr"] / THRESHOLDS[variant](group["momentum"]), torch.ones_like(p)
            case MatrixOptimizer() if group["role"] == "matrix":
                yield None, torch.zeros_like(p)
            case MatrixOptimizer() | torch.optim.AdamW():
                lr = group["lr"] * group.get("lr_ratio", 1.0)
                yield (
                    lr / THRESHOLDS["adamw"](group["betas"][0]),
                    _inverse_preconditioner(optimizer.state.get(p, {}), p, group),
                )
            case _:
                raise ValueError(f"no edge of stability is known for this variant of {type(optimizer).__name__}")


def _inverse_preconditioner(state: dict[str, Any], p: nn.Parameter, group: dict[str, Any]) -> Tensor:
    """Compute the reciprocal of AdamW's preconditioner, with 0 where v is 0."""
    num_updates = float(state.get("step", 0))
    if num_updates < 2:
        return torch.full_like(p, math.nan)
    beta1, beta2 = group["betas"]
    exp_avg_sq = state["exp_avg_sq"]
    eps = group["eps"]
    if group.get("role") == "adam":  # the speedrun's Adam adds eps before bias correction
        eps /= math.sqrt(1 - beta2**num_updates)
    denominator = (exp_avg_sq / (1 - beta2**num_updates)).sqrt_().add_(eps)
    return denominator.mul_(1 - beta1**num_updates).reciprocal_().masked_fill_(exp_avg_sq == 0, 0)
