"""Secant estimates of the curvature along an update, from two consecutive full-batch gradients at no extra cost.

Let φ(a) = L(θ + a u) for the update u. The losses L_0 and L_1 and the gradients G_0 and G_1 are known at both ends,
and so are the slopes s_0 = <G_0, u> and s_1 = <G_1, u>. The two gradients must be computed on the same data, as in
full-batch training, because the difference between two mini-batch gradients is mostly noise.

    s_1 - s_0 = ∫ u'H(θ + a u) u da            exact mean curvature along the update
    ρ = (s_1 - s_0) / (-2 s_0)                 stability ratio

On a parabola, ρ is 1/2 if the step ends at the minimum and 1 if it ends at the initial loss. For gradient descent, ρ is
lr / 2 times the curvature along the gradient. The cubic Hermite interpolant of the two losses and two slopes gives the
minimizer a_star and the third derivative φ'''.
"""

from __future__ import annotations

import math
from dataclasses import dataclass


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
        """ρ; NaN for an ascent."""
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
