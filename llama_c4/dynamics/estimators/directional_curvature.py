"""Curvature of the loss along a given direction, such as an update or a gradient, and where in the model it lies.

To second order a step u changes the loss by g'u + u'Hu / 2. Gradient descent with learning rate lr is at the edge of
stability along g where lr · g'Hg / |g|² = 2. With u cut into the parts u_B of blocks,

    u'Hu = Σ_B u_B'H u_B + cross terms,

and the cross-block share 1 - Σ_B u_B'H u_B / u'Hu says what a block-diagonal Hessian leaves out.

Letters: D parameters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, Partition, dot, norm
from llama_c4.dynamics.linear_operators import MatVec


@dataclass(frozen=True)
class Curvature:
    """Attributes:
    quadratic: u'Hu, in nats.
    norm: |u|.
    product_norm: |Hu|.
    """

    quadratic: float
    norm: float
    product_norm: float

    @property
    def normalised(self) -> float:
        """u'Hu / |u|², between the smallest and the largest eigenvalue; NaN for u = 0."""
        return self.quadratic / self.norm**2 if self.norm else math.nan

    @property
    def cosine(self) -> float:
        """cos(Hu, u): ±1 exactly where u is an eigenvector; NaN where Hu = 0."""
        return self.quadratic / (self.norm * self.product_norm) if self.product_norm else math.nan


@dataclass(frozen=True)
class BlockCurvature:
    """Attributes:
    whole: Along the whole direction.
    within: Block → u_B'H u_B.
    """

    whole: Curvature
    within: Mapping[str, float]

    @property
    def cross_share(self) -> float:
        """1 - Σ_B u_B'H u_B / u'Hu; above 1 or below 0 where the parts have different signs, NaN where u'Hu = 0."""
        total = self.whole.quadratic
        return 1 - math.fsum(self.within.values()) / total if total else math.nan


def curvature_along(hessian: MatVec, direction: Tensor) -> Curvature:
    """Curvature along a direction [D]; one product."""
    return _curvature(direction, hessian(direction))


def curvature_by_block(hessian: MatVec, layout: FlatLayout, partition: Partition, direction: Tensor) -> BlockCurvature:
    """Curvature along a direction [D] and along its part in every block; one product a block.

    Args:
        hessian: H; keep its graphs (`DoubleBackward.graphs_kept`) to save the gradient of every product.
        partition: Covers all tensors, as those of `layout` do: the products of the parts add up to H u.
    Raises:
        ValueError: the blocks are not all tensors once.
    """
    if sorted(name for names in partition.values() for name in names) != sorted(layout.places):
        raise ValueError("the blocks must hold every tensor once")
    total, within = torch.zeros_like(direction), dict[str, float]()
    for block, names in partition.items():
        part = layout.masked(direction, names)
        product = hessian(part)
        within[block] = dot(part, product)
        total += product
    return BlockCurvature(_curvature(direction, total), within)


def _curvature(direction: Tensor, product: Tensor) -> Curvature:
    return Curvature(dot(direction, product), norm(direction), norm(product))
