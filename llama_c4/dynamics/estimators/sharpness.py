"""Sharpness in units of the optimizer's threshold: 1 is the edge of stability.

With S from `optim.stability.stability_scale`, λ_max(S H S) is the largest eigenvalue of the preconditioned Hessian over
the one at which the optimizer stops to settle, each element with its own learning rate, momentum and preconditioner.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from llama_c4.dynamics.lanczos import Extremes, Ritz, extreme_eigenvalues
from llama_c4.dynamics.linear_operators import MatVec, Scaled


def relative_sharpness(
    hessian: MatVec,
    scale: Tensor,
    *,
    tolerance: float = 1e-3,
    max_products: int = 60,
    seed: int = 0,
    known: Sequence[Tensor] = (),
    state: dict[str, Any] | None = None,
) -> tuple[Extremes, list[Tensor]]:
    """λ_max(S H S) as the one value at the top, and its vector.

    Args:
        hessian: H, at the weights at which the optimizer's state was taken.
        scale: S, [D]. NaN anywhere, which is AdamW before its first update, gives NaN for no product.
        tolerance, max_products, seed, known: As for `extreme_eigenvalues`.
        state: Its `standing`.
    """
    if scale.isnan().any():
        return Extremes((Ritz(math.nan, math.nan, math.nan),), (), 0, math.nan, False), []
    return extreme_eigenvalues(
        Scaled(hessian, scale),
        top=1,
        bottom=0,
        tolerance=tolerance,
        max_products=max_products,
        seed=seed,
        known=known,
        standing=state,
    )
