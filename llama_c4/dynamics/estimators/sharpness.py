"""Sharpness relative to the optimizer's stability threshold, so that 1 is the edge of stability.

With S from `optim.stability_threshold.compute_stability_scale`, λ_max(S H S) is the largest eigenvalue of the
preconditioned Hessian divided by the threshold above which the optimizer is unstable on a quadratic. S accounts for the
learning rate, momentum and preconditioner of each element.

Optimizers that take steepest descent steps under a non-Euclidean norm, such as sign descent and Muon, have no
preconditioner. Without momentum, their update is lr times the point of the norm's unit ball that maximizes the inner
product with the gradient g (a linear maximization oracle). That point is sign(g) for the cube |x_i| ≤ 1, and the
orthogonal polar factor of each matrix for a product of spectral-norm balls. Such a step d changes the loss by
-lr |g|_* + lr² d'Hd / 2, where the dual norm |g|_* is the maximum of d'g over the ball. Define the generalized
sharpness as

    max over d in the ball of d'H d.

To second order, every update of length lr then lowers the loss as long as lr · sharpness / (2 |g|_*) < 1. With updates
of length lr · |g|_*, the sharpness settles around 2/lr (Islamov et al. 2026, arXiv 2603.05002).

The maximum is found by the iteration d ← oracle(H d + shift · d). All oracle outputs have the same Euclidean norm, so
the shift changes only the path, not the maximizers. The shift is increased whenever a step would lower d'H d. The
iteration ends in a local maximum, so the result is a lower bound.

Notation: D = number of parameters.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Protocol

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, dot
from llama_c4.dynamics.lanczos import Extremes, Ritz, extreme_eigenvalues
from llama_c4.dynamics.linear_operators import MatVec, ScaledOperator, random_direction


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


class Ball(Protocol):
    """Unit ball of a norm. Its extreme points must all have the same Euclidean norm."""

    def extreme_point(self, direction: Tensor) -> Tensor:
        """Return the point d of the ball that maximizes <d, direction>, [D] → [D]."""


class Cube:
    """Unit ball of the max norm, |x_i| ≤ 1, for sign descent."""

    def extreme_point(self, direction: Tensor) -> Tensor:
        """Return the signs, mapping 0 to +1 so that the result is a corner of the cube."""
        return torch.where(direction < 0, -1.0, 1.0).to(direction)


class SpectralBalls:
    """Product of spectral-norm balls, for Muon: σ_1 ≤ radius for each named matrix, and all other tensors are 0.

    Args:
        radii: Radius of each matrix, which is the spectral norm of its update at lr = 1. A stack of matrices has
            one radius per matrix, [..., 1, 1].
    """

    def __init__(self, layout: FlatLayout, radii: Mapping[str, float | Tensor]) -> None:
        self._layout = layout
        self._radii = radii

    def extreme_point(self, direction: Tensor) -> Tensor:
        """Return radius · U V' for each matrix with the SVD U Σ V'."""
        point = torch.zeros_like(direction)
        for name, radius in self._radii.items():
            left, _, right = torch.linalg.svd(self._layout.view(direction, name), full_matrices=False)
            self._layout.view(point, name).copy_(radius * (left @ right))
        return point


@dataclass(frozen=True)
class NormSharpness:
    """Result of the search for the generalized sharpness.

    Attributes:
        value: Largest d'H d found, a lower bound on the sharpness.
        starts: Final value from each starting point. Agreement between them suggests a global maximum.
        products: Number of Hessian-vector products (HVPs) used.
    """

    value: float
    starts: tuple[float, ...]
    products: int


def norm_sharpness(
    hessian: MatVec,
    ball: Ball,
    *,
    starts: Sequence[Tensor] = (),
    random_starts: int = 3,
    tolerance: float = 1e-4,
    max_products: int = 30,
    seed: int = 0,
    state: dict[str, Any] | None = None,
) -> NormSharpness:
    """Maximize d'H d over a ball, from several starting points.

    Args:
        hessian: H.
        ball: Unit ball of the optimizer's update norm.
        starts: Initial directions [D], such as the gradient or the maximizer at an earlier checkpoint.
        random_starts: Number of random initial directions, tried after `starts`.
        tolerance: An ascent stops when the relative improvement of a step falls below this value.
        max_products: Maximum number of HVPs per starting point.
        seed: Seed of the random initial directions.
        state: Updated in place after every HVP. Pass the dict of an interrupted call to resume it.
    """
    search_state = {} if state is None else state
    finished: list[list[float]] = search_state.setdefault("found", [])  # value and HVP count of each finished ascent
    random_directions = (random_direction(hessian, seed, index) for index in range(random_starts))
    remaining_starts = islice(chain(starts, random_directions), len(finished), None)
    for start in remaining_starts:
        _ascend(hessian, ball, start, tolerance, max_products, search_state)
        del search_state["point"]  # delete before recording the result, in case of an interrupt between the two lines
        finished.append([search_state["value"], search_state["products"]])

    values = tuple(value for value, _ in finished)
    total_hvps = sum(int(num_hvps) for _, num_hvps in finished)
    return NormSharpness(value=max(values), starts=values, products=total_hvps)


def dual_norm(ball: Ball, gradient: Tensor) -> float:
    """Compute the dual norm |g|_*, the maximum of d'g over the ball."""
    return dot(ball.extreme_point(gradient), gradient)


def _ascend(
    hessian: MatVec, ball: Ball, start: Tensor, tolerance: float, max_products: int, search_state: dict[str, Any]
) -> None:
    """Ascend to a local maximum, storing the current point, its HVP and its value in `search_state` after every HVP."""
    if "point" not in search_state:
        point = ball.extreme_point(start)
        hvp = hessian(point)
        dots = {"value": dot(point, hvp), "squared": dot(point, point)}
        search_state |= {"point": point, "product": hvp, "shift": 0.0, "products": 1, **dots}
    point = search_state["point"].to(start)
    hvp = search_state["product"].to(start)

    while search_state["products"] < max_products:
        value = search_state["value"]
        shift = search_state["shift"]
        candidate = ball.extreme_point(torch.add(hvp, point, alpha=shift))
        if torch.equal(candidate, point):
            return
        candidate_hvp = hessian(candidate)
        candidate_value = dot(candidate, candidate_hvp)
        num_hvps = search_state["products"] + 1

        if candidate_value < value:
            # Reject the step. A larger shift keeps the next candidate closer to the current point.
            larger_shift = max(2 * shift, (value - candidate_value) / search_state["squared"])
            search_state |= {"shift": larger_shift, "products": num_hvps}
            continue

        point, hvp = candidate, candidate_hvp
        search_state |= {
            "point": point,
            "product": hvp,
            "value": candidate_value,
            "shift": shift / 4,
            "products": num_hvps,
        }
        if candidate_value - value <= tolerance * abs(candidate_value):
            return
