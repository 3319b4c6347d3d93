"""Edge of stability: the largest curvature at which an optimizer converges on a quadratic.

For curvature h, the update x ← x - lr · direction / preconditioner converges if lr · h / preconditioner is below a
threshold, which each update rule states. Above it, x oscillates with growing amplitude. The critical curvature is 2/lr
for gradient descent, and 38/lr for AdamW with β1 = 0.9 (Cohen et al. 2021, 2022: arXiv 2103.00065, 2207.14484). AdamW's
preconditioner changes during training. Decoupled weight decay lowers the threshold by the fraction lr·wd/2.

In higher dimensions, the edge is reached when the largest eigenvalue of S H S is 1, with the Hessian H and the diagonal
matrix

    S = sqrt(lr / (threshold · preconditioner)).

This analysis does not apply to orthogonalized (Muon-style) updates or to sign descent.
`dynamics.estimators.sharpness.norm_sharpness` covers these optimizers.
"""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from llama_c4.optim.optimizer import get_lr, get_rule


def compute_stability_scale(optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]) -> Tensor:
    """Compute the diagonal of S for the current optimizer state, flattened and concatenated in parameter order, [D].

    An entry is 0 if AdamW's second moment v is still 0 (e.g. for an unseen token), or if the parameter is
    orthogonalized, frozen or unused. A zero excludes that element from S H S. AdamW entries are NaN until two updates
    are complete.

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
    rule = get_rule(optimizer)
    if rule is None or not any(rule.for_group(group).is_preconditioned for group in optimizer.param_groups):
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
    if (main_rule := get_rule(optimizer)) is None:
        raise ValueError(f"no edge of stability is known for {type(optimizer).__name__}")

    groups = {id(p): group for group in optimizer.param_groups for p in group["params"]}
    states = [optimizer.state.get(p, {}) for p in parameters]
    steps = [float(state.get("step", 0)) for state in states]
    is_past_start = max(steps, default=0) >= 2  # then a parameter with fewer steps is rarely or never used

    for p, state, step in zip(parameters, states, steps, strict=True):
        group = groups.get(id(p))
        if group is None:
            yield None, torch.zeros_like(p)
            continue
        rule = main_rule.for_group(group)
        threshold = rule.stability_threshold(group)
        min_steps = 2 if rule.is_preconditioned else 1
        is_rarely_used = is_past_start and step < min_steps
        if threshold is None or is_rarely_used:
            yield None, torch.zeros_like(p)
        else:
            yield get_lr(group) / threshold, rule.inverse_preconditioner(p, state, group)
