"""Sharpness under the norm of an optimizer that has no preconditioner: descent by signs, Muon and its kin.

Their updates, without momentum, are lr times the point of a ball that lies furthest along the gradient g: the signs
of g for the cube |x_i| ≤ 1, the orthogonal factors of all matrices for the product of spectral balls. Along it the loss
changes by -lr |g|_* + lr² d'Hd / 2, with the dual norm |g|_* = max over the ball of d'g. So with the generalised
sharpness

    max over d in the ball of d'H d,

every update of the length lr lowers the loss, to second order, while lr · sharpness / (2 |g|_*) < 1. Updates of the
length lr · |g|_* settle around a sharpness of 2/lr (Islamov et al. 2026, arXiv 2603.05002).

The maximum is sought by ascent, d ← the furthest point along H d + shift · d. All furthest points have one
Euclidean norm, so the shift changes nothing but the path: it grows until no step loses. An ascent ends in a local
maximum, so what is reported is a lower bound.

Letters: D parameters.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Protocol

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, dot
from llama_c4.dynamics.linear_operators import MatVec, random_direction


class Ball(Protocol):
    """The unit ball of a norm, whose furthest points all have the same Euclidean norm."""

    def furthest(self, along: Tensor) -> Tensor:
        """The point d of the ball with the largest d'along, [D] → [D]."""


class Cube:
    """|x_i| ≤ 1: descent by signs."""

    def furthest(self, along: Tensor) -> Tensor:
        """The signs; +1 for 0, so that it is a corner."""
        return torch.where(along < 0, -1.0, 1.0).to(along)


class SpectralBalls:
    """σ_1 of every named matrix at most its radius, all other tensors held fixed at 0: Muon.

    Args:
        radii: Matrix → radius: the length of its update for lr = 1; of a bank one for each matrix, [..., 1, 1].
    """

    def __init__(self, layout: FlatLayout, radii: Mapping[str, float | Tensor]) -> None:
        self._layout, self._radii = layout, radii

    def furthest(self, along: Tensor) -> Tensor:
        """radius · U V' of every matrix U Σ V'."""
        point = torch.zeros_like(along)
        for name, radius in self._radii.items():
            left, _, right = torch.linalg.svd(self._layout.view(along, name), full_matrices=False)
            self._layout.view(point, name).copy_(radius * (left @ right))
        return point


@dataclass(frozen=True)
class NormSharpness:
    """Attributes:
    value: The largest d'H d that was found; the sharpness is at least this.
    starts: What each start came to; where several agree, the sharpness is likely found.
    products: Hessian products used.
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
    """Seek the largest d'H d over a ball.

    Args:
        ball: Of the norm that the optimizer's updates have.
        starts: Directions [D] to begin with, such as the gradient or the point of an earlier checkpoint.
        tolerance: An ascent ends when a step gains less than this fraction.
        max_products: Of each start.
        state: Updated after every product; a call that is given what an interrupted one left continues it.
    """
    at = {} if state is None else state
    found: list[list[float]] = at.setdefault("found", [])  # value and products of each finished ascent
    drawn = (random_direction(hessian, seed, index) for index in range(random_starts))
    for start in islice(chain(starts, drawn), len(found), None):
        _ascend(hessian, ball, start, tolerance, max_products, at)
        del at["point"]  # before the ascent counts as found: an interrupt may fall between the two
        found.append([at["value"], at["products"]])
    values = tuple(value for value, _ in found)
    return NormSharpness(max(values), values, sum(int(products) for _, products in found))


def dual_norm(ball: Ball, gradient: Tensor) -> float:
    """|g|_*, the largest d'g over the ball."""
    return dot(ball.furthest(gradient), gradient)


def _ascend(
    hessian: MatVec, ball: Ball, start: Tensor, tolerance: float, max_products: int, at: dict[str, Any]
) -> None:
    """Go on to a local maximum; `at` has the point, H times it, its value and so on, as of the last product."""
    if "point" not in at:
        point = ball.furthest(start)
        product = hessian(point)
        sizes = {"value": dot(point, product), "squared": dot(point, point)}
        at |= {"point": point, "product": product, "shift": 0.0, "products": 1, **sizes}
    point, product = at["point"].to(start), at["product"].to(start)
    while at["products"] < max_products:
        value, shift = at["value"], at["shift"]
        step = ball.furthest(torch.add(product, point, alpha=shift))
        if torch.equal(step, point):
            return
        ahead = hessian(step)
        reached, products = dot(step, ahead), at["products"] + 1
        if reached < value:
            at |= {"shift": max(2 * shift, (value - reached) / at["squared"]), "products": products}
            continue
        point, product = step, ahead
        at |= {"point": point, "product": product, "value": reached, "shift": shift / 4, "products": products}
        if reached - value <= tolerance * abs(reached):
            return
