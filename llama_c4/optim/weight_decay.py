"""Effective weight decay rates, for optimizers whose decay shrinks each parameter uniformly."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from llama_c4.optim.matrix_optimizer import MatrixOptimizer
from llama_c4.optim.named_state import is_built_in


def compute_decay_rates(
    optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]
) -> Sequence[float | Tensor] | None:
    """Return the fraction r by which the last step decayed each parameter, x ← (1 - r) x - …

    Returns:
        One rate per parameter; for a bank, one per matrix, [..., 1, 1]. None if weight decay is masked element-wise
        (NorMuon, ANVIL, `optim=speedrun`) or is applied by a custom optimizer.
    """
    if not is_built_in(optimizer):
        return None if any(group.get("weight_decay") for group in optimizer.param_groups) else [0.0] * len(parameters)
    rates: dict[int, float | Tensor] = {}
    for group in optimizer.param_groups:
        ratio = group.get("lr_ratio", 1.0)
        if isinstance(optimizer, MatrixOptimizer) and group["role"] == "matrix":
            if not group["semantics"].startswith("muon/") and group["weight_decay"]:
                return None
            # Matrix weight decay does not scale with lr_ratio, but it skips a bank's frozen matrices.
            ratio = ratio.sign() if isinstance(ratio, Tensor) else 1.0
        elif group.get("role") == "adam" and group["weight_decay"]:
            return None
        rates |= dict.fromkeys(map(id, group["params"]), group["lr"] * ratio * group["weight_decay"])
    return [rates.get(id(p), 0.0) if optimizer.state.get(p) else 0.0 for p in parameters]
