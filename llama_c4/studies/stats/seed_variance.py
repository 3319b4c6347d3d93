"""Estimate the variance of the final loss across seeds, sharing information between recipes.

With recipe i and seed j, the model is loss_ij = recipe_i + seed_j + residual_ij, in nats per token.
`estimate_moderated_variance` gives each recipe a separate variance, shrunk towards a robust prior.
`estimate_pooled_variance` assumes that all variances are equal.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from llama_c4.studies.json_keys import json_key
from llama_c4.studies.stats.distributions import f_tail

Losses = Mapping[str, Mapping[Any, float]]
"""Recipe → seed → final loss, nats per token; not finite if the run diverged."""

NEAR_BEST_MARGIN = 0.05
"""Variance estimates prefer recipes within this many nats of the best, because unstable recipes vary more."""
PRIOR_DF = 4
"""Weight of the prior in a moderated variance, in degrees of freedom."""
MIN_REFERENCE_DF = 8
"""Recipes beyond `NEAR_BEST_MARGIN` are added to the prior until it has this many degrees of freedom."""
PRETEST_LEVEL = 0.01
"""Significance level of the tests for a seed effect and for unequal variances."""
_NUM_SAMPLES = 100_000


class Variance(NamedTuple):
    """The estimated variance of one observation, in nats², and its degrees of freedom."""

    value: float
    df: float


@dataclass(frozen=True)
class SeedVariance:
    """The variation of the final loss across seeds.

    Attributes:
        residual_sd: Residual standard deviation (sd) after removing the recipe and seed effects.
        residual_df: Degrees of freedom of `residual_sd`.
        sd: The sd across seeds, including the seed effect: the prior sd if `is_moderated`, else the pooled sd.
        df: Degrees of freedom of `sd`.
        seed_f_statistic: F statistic of the seed effect; NaN if the recipes share too few seeds.
        seed_fraction: Fraction of the variance that the seed explains (intraclass correlation).
        num_recipes: Number of recipes in the estimate.
        is_uneven: Whether the recipes' variances differ (Bartlett's test at `PRETEST_LEVEL`).
        is_moderated: Whether `sd` is a prior for per-recipe variances rather than the sd of every recipe.
    """

    residual_sd: float = field(metadata=json_key("sigma"))
    residual_df: float = field(metadata=json_key("freedom"))
    sd: float = field(metadata=json_key("spread"))
    df: float = field(metadata=json_key("spread_freedom"))
    seed_f_statistic: float = field(default=math.nan, metadata=json_key("seed_ratio"))
    seed_fraction: float = field(default=0.0, metadata=json_key("share"))
    num_recipes: int = field(default=1, metadata=json_key("recipes"))
    is_uneven: bool = False
    is_moderated: bool = False

    @classmethod
    def from_sd(cls, sd: float, df: float = math.inf) -> SeedVariance:
        """Wrap an sd that was measured elsewhere and applies to every recipe."""
        return cls(sd, df, sd, df)

    @property
    def has_reliable_residual(self) -> bool:
        """Whether `residual_sd` has enough degrees of freedom to be useful."""
        return self.residual_df >= 4

    @property
    def has_seed_effect(self) -> bool:
        """Whether runs with the same seed are clearly correlated (F-test at `PRETEST_LEVEL`)."""
        if not self.has_reliable_residual or math.isnan(self.seed_f_statistic):
            return False
        return f_tail(self.seed_f_statistic, self.df - self.residual_df, self.residual_df) < PRETEST_LEVEL

    @property
    def independent_sd(self) -> float:
        """The sd of the component of a loss that is independent of other runs with the same seed."""
        return self.residual_sd if self.has_seed_effect else self.sd

    def variance(self, losses: Collection[float]) -> Variance:
        """Estimate the variance across seeds of the recipe with these losses (one or more, all finite)."""
        shared = Variance(self.sd**2, self.df)
        return moderate(sample_variance(losses), shared) if self.is_moderated else shared


def select_non_diverged_recipes(losses: Losses) -> dict[str, dict[Any, float]]:
    """Select the recipes whose runs all have a finite loss."""
    return {name: dict(runs) for name, runs in losses.items() if runs and all(map(math.isfinite, runs.values()))}


def sample_variance(values: Collection[float]) -> Variance:
    """Compute the unbiased variance; a single value gives 0 with 0 degrees of freedom."""
    mean, df = fmean(values), len(values) - 1
    return Variance(math.fsum((value - mean) ** 2 for value in values) / max(df, 1), df)


def moderate(sample: Variance, prior: Variance) -> Variance:
    """Shrink a sample variance s² with f degrees of freedom (df) towards a prior v0, but only upwards.

    v = max(s², (4 v0 + f s²) / (4 + f)), with df = max(f, min(4 + f, df of v0)). Unlike the usual empirical Bayes
    estimate, v is never below s², because an unstable recipe really is noisier.
    """
    shrunk = (PRIOR_DF * prior.value + sample.df * sample.value) / (PRIOR_DF + sample.df)
    return Variance(max(sample.value, shrunk), max(sample.df, min(PRIOR_DF + sample.df, prior.df)))


def estimate_moderated_variance(losses: Losses) -> SeedVariance | None:
    """Estimate the prior for the per-recipe variances of `SeedVariance.variance`. Call this once per model size.

    The prior is estimated from reference recipes. Among the recipes with several seeds, these are all recipes within
    `NEAR_BEST_MARGIN` of the best. While they have fewer than `MIN_REFERENCE_DF` degrees of freedom, the next-best
    recipe is added, unless it is significantly noisier.

    The prior is the median of s² / median(χ²_f / f), weighted by the degrees of freedom f, so that one unstable recipe
    cannot inflate it. With only one or two reference recipes, the prior is their pooled variance.

    Returns:
        None if no recipe has only finite losses, at least two of which differ.
    """
    replicated = [runs for runs in select_non_diverged_recipes(losses).values() if len(set(runs.values())) > 1]
    if not replicated:
        return None
    from scipy.special import chdtri

    replicated.sort(key=lambda runs: fmean(runs.values()))
    cutoff = fmean(replicated[0].values()) + NEAR_BEST_MARGIN
    reference, total_squares, total_df = [], 0.0, 0.0
    for runs in replicated:
        variance, df = sample_variance(runs.values())
        if fmean(runs.values()) > cutoff:
            if total_df >= MIN_REFERENCE_DF:
                break
            # In a small sweep, unstable recipes can be the majority and would dominate the median.
            if f_tail(variance * total_df / total_squares, df, total_df) < PRETEST_LEVEL:
                continue
        reference.append(runs)
        total_squares, total_df = total_squares + variance * df, total_df + df
    estimate = replace(_fit_anova(reference), is_moderated=True)
    if len(reference) < 3:
        return estimate
    variances, dfs = np.array([sample_variance(runs.values()) for runs in reference]).T
    prior = np.median(np.repeat(variances * dfs / chdtri(dfs, 0.5), dfs.astype(int)))
    return replace(estimate, sd=math.sqrt(prior))


def estimate_pooled_variance(losses: Losses, *, near: float = NEAR_BEST_MARGIN) -> SeedVariance | None:
    """Pool the variance of the recipes that have only finite losses and are within `near` nats of the best.

    Returns:
        None if none of them has two seeds.
    """
    means = {name: fmean(runs.values()) for name, runs in select_non_diverged_recipes(losses).items()}
    cutoff = min(means.values(), default=0.0) + near
    reference = [losses[name] for name, mean in means.items() if mean <= cutoff and len(losses[name]) > 1]
    return _fit_anova(reference) if reference else None


def pool_reported_sds(
    recipes: Iterable[tuple[float, float, int]], *, near: float = NEAR_BEST_MARGIN
) -> SeedVariance | None:
    """Pool the variance like `estimate_pooled_variance`, from the (mean, sd, number of seeds) of each recipe."""
    replicated = [(mean, sd, seeds - 1) for mean, sd, seeds in recipes if seeds > 1 and math.isfinite(mean + sd)]
    if not replicated:
        return None
    cutoff = min(replicated)[0] + near
    reference = [(sd, df) for mean, sd, df in replicated if mean <= cutoff]
    total_df = sum(df for _, df in reference)
    estimate = SeedVariance.from_sd(math.sqrt(sum(sd**2 * df for sd, df in reference) / total_df), total_df)
    return replace(estimate, num_recipes=len(reference))


def compute_bartlett_p(estimates: Sequence[Variance]) -> float:
    """Compute the p-value of Bartlett's test that two or more positive variances are equal."""
    variances, dfs = np.array(estimates).T
    test_df = len(dfs) - 1
    correction = 1 + ((1 / dfs).sum() - 1 / dfs.sum()) / (3 * test_df)
    chi_squared = dfs @ np.log(np.average(variances, weights=dfs) / variances) / correction
    return f_tail(max(0.0, chi_squared) / test_df, test_df, math.inf)


def _fit_anova(recipes: Sequence[Mapping[Any, float]]) -> SeedVariance:
    """Fit the additive two-way ANOVA of recipe and seed, in memory linear in the number of runs N."""
    from scipy.sparse import csr_matrix
    from scipy.sparse.csgraph import connected_components
    from scipy.sparse.linalg import LinearOperator, lsqr

    index_by_seed: dict[Any, int] = {}
    counts = np.array([len(runs) for runs in recipes])
    recipe_index = np.repeat(np.arange(len(recipes)), counts)  # [N]
    seed_index = np.array(
        [index_by_seed.setdefault(seed, len(index_by_seed)) for runs in recipes for seed in runs]
    )  # [N]

    def center(values: np.ndarray) -> np.ndarray:
        return values - (np.bincount(recipe_index, values) / counts)[recipe_index]

    y = np.array([loss - mean for runs in recipes for mean in [fmean(runs.values())] for loss in runs.values()])
    within_squares, within_df = float(y @ y), len(y) - len(recipes)
    estimate = SeedVariance.from_sd(math.sqrt(within_squares / within_df), within_df)
    # Unlike Levene's test, Bartlett's keeps its level with two or three seeds per recipe.
    variances = [sample_variance(runs.values()) for runs in recipes if len(set(runs.values())) > 1]
    is_uneven = len(variances) > 1 and compute_bartlett_p(variances) < PRETEST_LEVEL
    estimate = replace(estimate, num_recipes=len(recipes), is_uneven=is_uneven)

    # Each connected set of recipes and seeds has one seed effect that is not identifiable.
    num_nodes = len(recipes) + len(index_by_seed)
    graph = csr_matrix((np.ones(len(y)), (recipe_index, len(recipes) + seed_index)), shape=(num_nodes, num_nodes))
    seed_df = len(index_by_seed) - int(connected_components(graph, directed=False, return_labels=False))
    if seed_df == within_df:
        return estimate
    design = LinearOperator(
        (len(y), len(index_by_seed)),
        matvec=lambda effects: center(effects[seed_index]),
        rmatvec=lambda values: np.bincount(seed_index, center(values)),
        dtype=float,
    )
    residuals = y - design @ lsqr(design, y, atol=1e-12, btol=1e-12)[0]
    residual_squares, residual_df = float(residuals @ residuals), within_df - seed_df
    variance, seed_mean_square = residual_squares / residual_df, max(0.0, within_squares - residual_squares) / seed_df
    seed_effect_variance = max(0.0, (seed_mean_square - variance) / (len(y) / len(index_by_seed)))
    return replace(
        estimate,
        residual_sd=math.sqrt(variance),
        residual_df=residual_df,
        seed_f_statistic=seed_mean_square / variance if variance else math.inf,
        seed_fraction=seed_effect_variance / (seed_effect_variance + variance) if seed_effect_variance else 0.0,
    )


# --- initialization against data order --------------------------------------------------------------------------------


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

    This is a two-way random-effects ANOVA. With initialization seed i and data seed j, the loss is
    y_ij = m + w_i + d_j + e_ij. All terms but m are random, and e is the interaction.

    The CIs use generalized pivotal quantities (Weerahandi 1993): each sum of squares is divided by chi-square samples
    from a generator with a fixed seed.

    Args:
        losses: Final losses, [initialization seeds, data seeds], at least 2 x 2: one run per pair of seeds.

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
