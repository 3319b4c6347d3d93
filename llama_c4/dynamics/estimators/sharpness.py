"""Sharpness relative to the optimizer's stability threshold, so that 1 is the edge of stability.

With S from `optim.stability_threshold.compute_stability_scale`, λ_max(S H S) is the largest eigenvalue of the
preconditioned Hessian divided by the threshold above which the optimizer is unstable on a quadratic. S accounts for the
learning rate, momentum and preconditioner of each element.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from llama_c4.dynamics.lanczos import Extremes, Ritz, extreme_eigenvalues
from llama_c4.dynamics.linear_operators import MatVec, ScaledOperator


def relative_sharpness(
    hessian: MatVec,
    scale: Tensor,
    *,
    tolerance: float = 1e-3,
    max_products: int = 60,
    seed: int = 0,
    warm_start: Sequence[Tensor] = (),
    state: dict[str, Any] | None = None,
) -> tuple[Extremes, list[Tensor]]:
    """Compute λ_max(S H S) and its eigenvector with the Lanczos algorithm.

    Args:
        hessian: H, at the weights that correspond to the optimizer state.
        scale: Diagonal of S, [D]. If it contains NaN, as for AdamW before its first update, the result is NaN and no
            Hessian-vector product is computed.
        tolerance: Convergence threshold for the residual, relative to the largest absolute eigenvalue.
        max_products: Maximum number of Hessian-vector products.
        seed: Seed of the random initial vector.
        warm_start: Approximate eigenvectors to start from, such as those of the previous measurement.
        state: Lanczos state, updated in place. Pass the dict of an interrupted call to resume it.

    Returns:
        The eigenvalue (as `top[0]`) with convergence diagnostics, and a list that holds its eigenvector.
    """
    if scale.isnan().any():
        return Extremes((Ritz(math.nan, math.nan, math.nan),), (), 0, math.nan, False), []
    return extreme_eigenvalues(
        ScaledOperator(hessian, scale),
        top=1,
        bottom=0,
        tolerance=tolerance,
        max_products=max_products,
        seed=seed,
        known=warm_start,  # approximate eigenvectors
        standing=state,  # state to resume from
    )
