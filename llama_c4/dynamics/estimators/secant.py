"""What two consecutive full gradients tell for nothing about the loss along the update between them.

With φ(a) = L(θ + a u), u the update, both ends have a value and a slope of φ: L_0 and L_1, s_0 = <G_0, u> and
s_1 = <G_1, u>. They must be of one loss, that over a whole fixed set; between two mini-batches the difference is mostly
noise.

    s_1 - s_0 = ∫ u'H(θ + a u) u da            curvature along the update, the exact mean over it,
    ρ = (s_1 - s_0) / (-2 s_0)                 stability ratio: 1/2 where the step ends in the minimum of a parabola, 1
                                               where it ends as high as it began. For gradient descent it is
                                               lr / 2 · the curvature along the gradient.

The cubic through all four numbers (Hermite) has its minimum at a_star and the third derivative φ'''.
"""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True)
class Secant:
    """One update between two full gradients.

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
        """Whether the update began uphill, as momentum and decay may have it: then ρ has no meaning."""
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
        """Minimum of the cubic in multiples of u, beyond 1 an extrapolation; NaN for an ascent or without one."""
        slope = self.slopes[0]
        second = 3 * (self.losses[1] - self.losses[0]) - 2 * slope - self.slopes[1]  # coefficient of a²
        third = self.third_derivative / 6  # coefficient of a³
        under_root = second**2 - 3 * third * slope
        if self.is_ascent or under_root < 0:
            return math.nan
        # The root with φ'' > 0, in the form that does not cancel and holds for a parabola too.
        rise = second + math.sqrt(under_root)
        return -slope / rise if rise > 0 else math.nan
