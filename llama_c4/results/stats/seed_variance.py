"""Estimate the variance of the final loss across seeds, sharing information between recipes.

With recipe i and seed j, the model is loss_ij = recipe_i + seed_j + residual_ij, in nats per token.
`estimate_moderated_variance` gives each recipe a separate variance, shrunk towards a robust prior.
`estimate_pooled_variance` assumes that all variances are equal.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
lazy from scipy.sparse import csr_matrix
lazy from scipy.sparse.csgraph import connected_components
lazy from scipy.sparse.linalg import LinearOperator, lsqr
lazy from scipy.special import chdtri

from llama_c4.results.json_keys import json_key
from llama_c4.results.stats.distributions import f_tail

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
        seed_df = self.df - self.residual_df
        return f_tail(self.seed_f_statistic, seed_df, self.residual_df) < PRETEST_LEVEL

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
    selected = {}
    for name, runs in losses.items():
        if runs and all(math.isfinite(loss) for loss in runs.values()):
            selected[name] = dict(runs)
    return selected


def sample_variance(values: Collection[float]) -> Variance:
    """Compute the unbiased variance; a single value gives 0 with 0 degrees of freedom."""
    mean = fmean(values)
    sum_of_squares = math.fsum((value - mean) ** 2 for value in values)
    df = len(values) - 1
    return Variance(sum_of_squares / max(df, 1), df)


def moderate(sample: Variance, prior: Variance) -> Variance:
    """Shrink a sample variance s² with f degrees of freedom (df) towards a prior v0, but only upwards.

    v = max(s², (4 v0 + f s²) / (4 + f)), with df = max(f, min(4 + f, df of v0)). Unlike the usual empirical Bayes
    estimate, v is never below s², because an unstable recipe really is noisier.
    """
    shrunk = (PRIOR_DF * prior.value + sample.df * sample.value) / (PRIOR_DF + sample.df)
    shrunk_df = min(PRIOR_DF + sample.df, prior.df)
    return Variance(value=max(sample.value, shrunk), df=max(sample.df, shrunk_df))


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
    finite_recipes = select_non_diverged_recipes(losses)
    replicated = [runs for runs in finite_recipes.values() if len(set(runs.values())) > 1]
    if not replicated:
        return None

    replicated.sort(key=lambda runs: fmean(runs.values()))
    cutoff = fmean(replicated[0].values()) + NEAR_BEST_MARGIN
    reference = []
    total_squares = 0.0
    total_df = 0.0
    for runs in replicated:
        variance, df = sample_variance(runs.values())
        if fmean(runs.values()) > cutoff:
            if total_df >= MIN_REFERENCE_DF:
                break
            # In a small sweep, unstable recipes can be the majority and would dominate the median.
            ratio_to_pooled = variance * total_df / total_squares
            if f_tail(ratio_to_pooled, df, total_df) < PRETEST_LEVEL:
                continue
        reference.append(runs)
        total_squares += variance * df
        total_df += df

    estimate = replace(_fit_anova(reference), is_moderated=True)
    if len(reference) < 3:
        return estimate

    samples = [sample_variance(runs.values()) for runs in reference]
    variances, dfs = np.array(samples).T
    median_unbiased_variances = variances * dfs / chdtri(dfs, 0.5)
    prior = np.median(np.repeat(median_unbiased_variances, dfs.astype(int)))  # repetition weights the median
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


def pool_reported_sds(recipes: Iterable[tuple[float, float, int]]) -> SeedVariance | None:
    """Pool the variance like `estimate_pooled_variance`, from the (mean, sd, number of seeds) of each recipe."""
    replicated = [(mean, sd, seeds - 1) for mean, sd, seeds in recipes if seeds > 1 and math.isfinite(mean + sd)]
    if not replicated:
        return None

    cutoff = min(mean for mean, _, _ in replicated) + NEAR_BEST_MARGIN
    reference = [(sd, df) for mean, sd, df in replicated if mean <= cutoff]
    total_df = sum(df for _, df in reference)
    pooled_variance = sum(sd**2 * df for sd, df in reference) / total_df
    estimate = SeedVariance.from_sd(math.sqrt(pooled_variance), total_df)
    return replace(estimate, num_recipes=len(reference))


def compute_bartlett_p(estimates: Sequence[Variance]) -> float:
    """Compute the p-value of Bartlett's test that two or more positive variances are equal."""
    variances, dfs = np.array(estimates).T
    test_df = len(dfs) - 1
    correction = 1 + ((1 / dfs).sum() - 1 / dfs.sum()) / (3 * test_df)
    pooled_variance = np.average(variances, weights=dfs)
    chi_squared = dfs @ np.log(pooled_variance / variances) / correction
    # χ² / df follows an F distribution whose denominator has infinite degrees of freedom.
    return f_tail(max(0.0, chi_squared) / test_df, test_df, math.inf)


def _fit_anova(recipes: Sequence[Mapping[Any, float]]) -> SeedVariance:
    """Fit the additive two-way ANOVA of recipe and seed, in memory linear in the number of runs N."""
    index_by_seed: dict[Any, int] = {}
    run_seeds = []
    centered_losses = []
    for runs in recipes:
        mean = fmean(runs.values())
        for seed, loss in runs.items():
            if seed not in index_by_seed:
                index_by_seed[seed] = len(index_by_seed)
            run_seeds.append(index_by_seed[seed])
            centered_losses.append(loss - mean)

    counts = np.array([len(runs) for runs in recipes])
    recipe_index = np.repeat(np.arange(len(recipes)), counts)  # [N]
    seed_index = np.array(run_seeds)  # [N]
    y = np.array(centered_losses)  # [N]
    num_runs = len(y)
    num_seeds = len(index_by_seed)

    # The variance within recipes, which includes the seed effect.
    within_squares = float(y @ y)
    within_df = num_runs - len(recipes)
    estimate = SeedVariance.from_sd(math.sqrt(within_squares / within_df), within_df)
    # Unlike Levene's test, Bartlett's keeps its level with two or three seeds per recipe.
    variances = [sample_variance(runs.values()) for runs in recipes if len(set(runs.values())) > 1]
    is_uneven = len(variances) > 1 and compute_bartlett_p(variances) < PRETEST_LEVEL
    estimate = replace(estimate, num_recipes=len(recipes), is_uneven=is_uneven)

    # Each connected set of recipes and seeds has one seed effect that is not identifiable.
    num_nodes = len(recipes) + num_seeds
    edges = (recipe_index, len(recipes) + seed_index)  # each run links its recipe to its seed
    graph = csr_matrix((np.ones(num_runs), edges), shape=(num_nodes, num_nodes))
    num_components = int(connected_components(graph, directed=False, return_labels=False))
    seed_df = num_seeds - num_components
    residual_df = within_df - seed_df
    if residual_df == 0:
        return estimate

    def center(values: np.ndarray) -> np.ndarray:
        recipe_means = np.bincount(recipe_index, values) / counts
        return values - recipe_means[recipe_index]

    # Fit the seed effects by least squares. Centering within each recipe removes the recipe effects.
    design = LinearOperator(
        (num_runs, num_seeds),
        matvec=lambda effects: center(effects[seed_index]),
        rmatvec=lambda values: np.bincount(seed_index, center(values)),
        dtype=float,
    )
    seed_effects = lsqr(design, y, atol=1e-12, btol=1e-12)[0]
    residuals = y - design @ seed_effects
    residual_squares = float(residuals @ residuals)
    variance = residual_squares / residual_df

    seed_mean_square = max(0.0, within_squares - residual_squares) / seed_df
    runs_per_seed = num_runs / num_seeds
    seed_effect_variance = max(0.0, (seed_mean_square - variance) / runs_per_seed)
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
    row_effects = losses.mean(axis=1) - mean
    column_effects = losses.mean(axis=0) - mean
    residuals = losses - mean - row_effects[:, None] - column_effects
    row_squares = columns * row_effects @ row_effects
    column_squares = rows * column_effects @ column_effects
    residual_squares = (residuals**2).sum()

    sums_of_squares = np.array([row_squares, column_squares, residual_squares])
    df = np.array([rows - 1, columns - 1, (rows - 1) * (columns - 1)])
    estimates = _solve_variances(sums_of_squares / df, rows, columns)
    fractions = estimates / estimates.sum() if estimates.sum() else estimates

    chi_squares = np.random.default_rng(0).chisquare(df, (_NUM_SAMPLES, 3))
    sampled_variances = _solve_variances(sums_of_squares / chi_squares, rows, columns)  # [samples, 3]
    sampled_fractions = sampled_variances / sampled_variances.sum(axis=1, keepdims=True)
    bounds = np.quantile(sampled_fractions, (0.025, 0.975), axis=0)  # [2, 3]

    components = []
    for variance, fraction, (low, high) in zip(estimates, fractions, bounds.T, strict=True):
        interval = (float(low), float(high))
        components.append(VarianceComponent(float(variance**0.5), float(fraction), interval))
    row_component, column_component, interaction = components
    return row_component, column_component, interaction


def _solve_variances(mean_squares: np.ndarray, rows: int, columns: int) -> np.ndarray:
    """Convert mean squares [..., 3] to row, column and residual variances [..., 3], clipped at zero."""
    residual_variance = mean_squares[..., 2]
    row_variance = np.maximum(0, mean_squares[..., 0] - residual_variance) / columns
    column_variance = np.maximum(0, mean_squares[..., 1] - residual_variance) / rows
    return np.stack([row_variance, column_variance, residual_variance], axis=-1)
