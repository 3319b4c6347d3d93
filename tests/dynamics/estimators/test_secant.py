"""Secant estimates on polynomials with known derivatives."""

import math

import numpy as np
import pytest

from llama_c4.dynamics.estimators.directional_curvature import Secant


def polynomial_secant(*coefficients: float) -> Secant:
    """Build the secant of φ(a) = Σ c_k a^k between 0 and 1, for an update of norm 2."""
    phi = np.polynomial.Polynomial(coefficients)
    slope = phi.deriv()
    return Secant((phi(0.0), phi(1.0)), (slope(0.0), slope(1.0)), update_norm=2.0, gradient_change=6.0)


def test_secant_is_exact_for_a_parabola() -> None:
    secant = polynomial_secant(3.0, -2.0, 2.5)
    assert secant.curvature == pytest.approx(5.0)
    assert secant.stability_ratio == pytest.approx(1.25)
    assert secant.a_star == pytest.approx(0.4) == pytest.approx(1 / (2 * secant.stability_ratio))
    assert secant.third_derivative == pytest.approx(0, abs=1e-12)
    assert (secant.directional_smoothness, secant.smoothness) == (1.25, 3.0)


def test_cubic_minimum_and_third_derivative_are_exact() -> None:
    secant = polynomial_secant(1.0, -1.0, 1.2, -0.15)
    minimum = next(a for a in np.polynomial.Polynomial((-1.0, 2.4, -0.45)).roots() if a < 2)
    assert secant.a_star == pytest.approx(minimum, rel=1e-12)
    assert secant.third_derivative == pytest.approx(-0.9, rel=1e-12)


def test_gradient_descent_stability_ratio_is_relative_curvature() -> None:
    """For u = -lr g and curvature h, ρ = lr h / 2."""
    lr, h, g = 0.1, 25.0, 3.0
    assert polynomial_secant(0.0, -lr * g * g, h * (lr * g) ** 2 / 2).stability_ratio == pytest.approx(lr * h / 2)


def test_an_ascent_has_neither_ratio_nor_minimum() -> None:
    secant = polynomial_secant(0.0, 0.5, 1.0)
    assert secant.is_ascent and math.isnan(secant.stability_ratio) and math.isnan(secant.a_star)


def test_decreasing_loss_has_no_minimum() -> None:
    assert math.isnan(polynomial_secant(0.0, -1.0).a_star) and math.isnan(
        polynomial_secant(0.0, -1.0, 0.1, -0.2).a_star
    )
