"""Curvature of the loss along a direction, such as an update or a gradient, and its breakdown by parameter block.

To second order, a step u changes the loss by g'u + u'Hu / 2. Gradient descent with learning rate lr is at the edge of
stability along g when lr · g'Hg / |g|² = 2. Splitting u into its components u_B in the parameter blocks B (such as
layers) gives

    u'Hu = Σ_B u_B'H u_B + cross terms.

The cross-block share, 1 - Σ_B u_B'H u_B / u'Hu, is the fraction that a block-diagonal approximation of H misses.

Notation: D = number of parameters.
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
    """Curvature along a direction u.

    Attributes:
        quadratic: u'Hu, in nats.
        norm: |u|.
        product_norm: Norm of the Hessian-vector product, |Hu|.
    """

    quadratic: float
    norm: float
    product_norm: float

    @property
    def normalised(self) -> float:
        """Rayleigh quotient u'Hu / |u|², between the smallest and the largest eigenvalue; NaN if u = 0."""
        return self.quadratic / self.norm**2 if self.norm else math.nan

    @property
    def cosine(self) -> float:
        """cos(Hu, u), which is ±1 if and only if u is an eigenvector; NaN if Hu = 0."""
        return self.quadratic / (self.norm * self.product_norm) if self.product_norm else math.nan


@dataclass(frozen=True)
class BlockCurvature:
    """Curvature along a direction and along its block components.

    Attributes:
        whole: Curvature along the full direction.
        within: u_B'H u_B for each block B.
    """

    whole: Curvature
    within: Mapping[str, float]

    @property
    def cross_share(self) -> float:
        """1 - Σ_B u_B'H u_B / u'Hu. May be outside [0, 1] if the terms differ in sign; NaN if u'Hu = 0."""
        total = self.whole.quadratic
        return 1 - math.fsum(self.within.values()) / total if total else math.nan


def curvature_along(hessian: MatVec, direction: Tensor) -> Curvature:
    """Compute the curvature along a direction [D] with one Hessian-vector product (HVP)."""
    return _build_curvature(direction, hessian(direction))


def curvature_by_block(hessian: MatVec, layout: FlatLayout, partition: Partition, direction: Tensor) -> BlockCurvature:
    """Compute the curvature along a direction [D] and along each block component, with one HVP per block.

    Args:
        hessian: H. Use `DoubleBackward.graphs_kept` to avoid recomputing the gradient for every HVP.
        layout: Position of each parameter tensor in a flat vector.
        partition: Block name → tensor names. Must cover all tensors, so that the block HVPs sum to H u.
        direction: u, [D].

    Raises:
        ValueError: The blocks do not contain every tensor exactly once.
    """
    if sorted(name for names in partition.values() for name in names) != sorted(layout.slices):
        raise ValueError("the partition must contain every tensor exactly once")
    total, within = torch.zeros_like(direction), dict[str, float]()
    for block, names in partition.items():
        component = layout.masked(direction, names)
        hvp = hessian(component)
        within[block] = dot(component, hvp)
        total += hvp
    return BlockCurvature(_build_curvature(direction, total), within)


def _build_curvature(direction: Tensor, hvp: Tensor) -> Curvature:
    return Curvature(dot(direction, hvp), norm(direction), norm(hvp))
