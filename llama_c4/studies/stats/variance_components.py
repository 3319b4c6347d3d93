"""Split the variance of the final loss between initialization and data order, by a two-way random-effects ANOVA.

With initialization seed i and data seed j, the loss is y_ij = m + w_i + d_j + e_ij. All terms but m are random, and e
is the interaction. The design must be fully crossed: one run per pair of seeds.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

_NUM_SAMPLES = 100_000


@dataclass(frozen=True)
class VarianceComponent:
    """One component of the variance of a run's loss.

    Attributes:
        sd: Standard deviation of this component, in nats per token.
        fraction: This component's fraction of the total variance.
        interval: 95% confidence interval (CI) of `fraction`.
    """

    sd: float
    fraction: float
    interval: tuple[float, float]


def estimate_variance_components(losses: np.ndarray) -> tuple[VarianceComponent, VarianceComponent, VarianceComponent]:
    """Estimate the variance components of the rows, the columns and their interaction.

    The CIs use generalized pivotal quantities (Weerahandi 1993): each sum of squares is divided by chi-square samples
    from a generator with a fixed seed.

    Args:
        losses: Final losses, [initialization seeds, data seeds], at least 2 x 2.

    Raises:
        ValueError: The array is too small, or a loss is not finite.
    """
    rows, columns = losses.shape
    if min(rows, columns) < 2 or not np.isfinite(losses).all():
        raise ValueError(f"got {rows} x {columns} losses; expected at least 2 x 2, all finite")
    mean = losses.mean()
    row_effects, column_effects = losses.mean(axis=1) - mean, losses.mean(axis=0) - mean
    residuals = losses - mean - row_effects[:, None] - column_effects
    sums_of_squares = np.array(
        [columns * row_effects @ row_effects, rows * column_effects @ column_effects, (residuals**2).sum()]
    )
    df = np.array([rows - 1, columns - 1, (rows - 1) * (columns - 1)])
    estimates = _solve_variances(sums_of_squares / df, rows, columns)
    samples = _solve_variances(
        sums_of_squares / np.random.default_rng(0).chisquare(df, (_NUM_SAMPLES, 3)), rows, columns
    )
    bounds = np.quantile(samples / samples.sum(axis=1, keepdims=True), (0.025, 0.975), axis=0)
    fractions = estimates / estimates.sum() if estimates.sum() else estimates
    row_component, column_component, interaction = (
        VarianceComponent(float(variance**0.5), float(fraction), (float(low), float(high)))
        for variance, fraction, (low, high) in zip(estimates, fractions, bounds.T, strict=True)
    )
    return row_component, column_component, interaction


def _solve_variances(mean_squares: np.ndarray, rows: int, columns: int) -> np.ndarray:
    """Convert mean squares [..., 3] to row, column and residual variances [..., 3], clipped at zero."""
    residual = mean_squares[..., 2]
    return np.stack(
        [
            np.maximum(0, mean_squares[..., 0] - residual) / columns,
            np.maximum(0, mean_squares[..., 1] - residual) / rows,
            residual,
        ],
        axis=-1,
    )
