"""Curvature of the loss along a direction, such as an update: from Hessian-vector products, or from a secant.

To second order, a step u changes the loss by g'u + u'Hu / 2. Gradient descent with learning rate lr is at the edge of
stability along g when lr · g'Hg / |g|² = 2. Splitting u into its components u_B in the parameter blocks B (such as
layers) gives

    u'Hu = Σ_B u_B'H u_B + cross terms.

The cross-block share, 1 - Σ_B u_B'H u_B / u'Hu, is the fraction that a block-diagonal approximation of H misses.

A secant estimates the curvature along an update from two consecutive full-batch gradients, at no extra cost.
Let φ(a) = L(θ + a u) for the update u. The losses L_0 and L_1 and the gradients G_0 and G_1 are known at both ends,
and so are the slopes s_0 = <G_0, u> and s_1 = <G_1, u>. The two gradients must be computed on the same data, as in
full-batch training, because the difference between two mini-batch gradients is mostly noise.

    s_1 - s_0 = ∫ u'H(θ + a u) u da            exact mean curvature along the update
    ρ = (s_1 - s_0) / (-2 s_0)                 stability ratio

On a parabola, ρ is 1/2 if the step ends at the minimum and 1 if it ends at the initial loss. For gradient descent, ρ is
lr / 2 times the curvature along the gradient. The cubic Hermite interpolant of the two losses and two slopes gives the
minimizer a_star and the third derivative φ'''.

Notation: D = number of parameters.
"""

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
    covered_names = [name for names in partition.values() for name in names]
    if sorted(covered_names) != sorted(layout.slices):
        raise ValueError("the partition must contain every tensor exactly once")

    total = torch.zeros_like(direction)
    within = {}
    for block, names in partition.items():
        component = layout.masked(direction, names)
        hvp = hessian(component)
        within[block] = dot(component, hvp)
        total += hvp
    return BlockCurvature(_build_curvature(direction, total), within)


def _build_curvature(direction: Tensor, hvp: Tensor) -> Curvature:
    return Curvature(dot(direction, hvp), norm(direction), norm(hvp))


@dataclass(frozen=True)
class Secant:
    """Losses and slopes at both ends of a full-batch update.

    Attributes:
        losses: L_0 and L_1.
        slopes: s_0 and s_1.
        update_norm: |u|.
        gradient_change: |G_1 - G_0|.
    """

    losses: tuple[float, float]
    slopes: tuple[float, float]
    update_norm: float
    gradient_change: float

    @property
    def is_ascent(self) -> bool:
        """True if the update starts uphill, which momentum or weight decay can cause. ρ is then undefined."""
        return self.slopes[0] >= 0

    @property
    def curvature(self) -> float:
        """Mean of u'Hu over the update."""
        return self.slopes[1] - self.slopes[0]

    @property
    def directional_smoothness(self) -> float:
        """Mean of u'Hu / |u|²; NaN for a zero update."""
        return self.curvature / self.update_norm**2 if self.update_norm else math.nan

    @property
    def smoothness(self) -> float:
        """|G_1 - G_0| / |u|, at most the norm of the mean Hessian; NaN for a zero update."""
        return self.gradient_change / self.update_norm if self.update_norm else math.nan

    @property
    def stability_ratio(self) -> float:
        """ρ; NaN for an ascent.

        It is lower than `sharpness/raw`, because it averages all eigenvalues, weighted by the gradient.
        """
        return math.nan if self.is_ascent else self.curvature / (-2 * self.slopes[0])

    @property
    def third_derivative(self) -> float:
        """φ''' of the cubic: 6 (s_0 + s_1) - 12 (L_1 - L_0)."""
        return 6 * sum(self.slopes) - 12 * (self.losses[1] - self.losses[0])

    @property
    def a_star(self) -> float:
        """Minimizer of the cubic, in multiples of u; an extrapolation if above 1.

        NaN for an ascent or if the cubic has no local minimum.
        """
        slope = self.slopes[0]
        quadratic_coefficient = 3 * (self.losses[1] - self.losses[0]) - 2 * slope - self.slopes[1]
        cubic_coefficient = self.third_derivative / 6
        discriminant = quadratic_coefficient**2 - 3 * cubic_coefficient * slope
        if self.is_ascent or discriminant < 0:
            return math.nan
        # The root with φ'' > 0, in a form that avoids cancellation and also holds for a parabola.
        denominator = quadratic_coefficient + math.sqrt(discriminant)
        return -slope / denominator if denominator > 0 else math.nan
