"""Test the difference between the mean losses of two recipes, in nats per token.

Every test is a t-test, either paired by seed or unpaired. `compare_means` chooses between them.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from statistics import fmean, variance
from typing import Any

from llama_c4.results.json_keys import json_key
from llama_c4.results.stats.distributions import f_tail, minimum_detectable_effect, t_quantile, t_tail
from llama_c4.results.stats.seed_variance import (
    PRETEST_LEVEL,
    PRIOR_DF,
    SeedVariance,
    Variance,
    moderate,
    sample_variance,
)

DEFAULT_TIE_MARGIN = 0.005
"""Default equivalence margin (`--tie`), in nats per token: smaller loss differences are considered negligible."""
MIN_PARTIAL_PAIRS = 3
"""Minimum number of shared seeds for a paired test that leaves out unmatched runs."""
Runs = Mapping[Any, float]
"""Seed → final loss of a recipe, all finite."""


@dataclass(frozen=True)
class Difference:
    """The loss of recipe B minus the loss of recipe A.

    Attributes:
        mean: Negative if B is better.
        standard_error: Standard error of the mean.
        df: Degrees of freedom of the error.
        num_pairs: Number of seeds in a paired test; 0 for an unpaired test.
        sd: Standard deviation of the difference between one run of each recipe.
        is_borrowed: Whether a recipe's variance comes at least partly from other recipes or from the user.
        test: Name of the test.
    """

    mean: float
    standard_error: float = field(metadata=json_key("error"))
    df: float = field(metadata=json_key("freedom"))
    num_pairs: int = field(metadata=json_key("pairs"))
    sd: float = field(metadata=json_key("deviation"))
    is_borrowed: bool = False
    test: str = "t-test"

    def half_width(self, level: float = 0.95) -> float:
        """Compute the half-width of the confidence interval."""
        return t_quantile((1 + level) / 2, self.df) * self.standard_error

    def interval(self, level: float = 0.95) -> tuple[float, float]:
        """Compute the two-sided confidence interval."""
        half_width = self.half_width(level)
        return self.mean - half_width, self.mean + half_width

    @property
    def t(self) -> float:
        """The test statistic; 0 for identical runs, the only case with a zero standard error."""
        return self.mean / self.standard_error if self.mean else 0.0

    @property
    def p(self) -> float:
        """The two-sided p-value."""
        return t_tail(self.t, self.df)

    def required_seeds(self, effect: float, level: float = 0.95) -> int:
        """Compute the total seeds per recipe needed to detect a true difference of `effect` with 80% power."""
        ratio = self.sd / effect

        def degrees_of_freedom(seeds: int) -> float:
            sample_df = seeds - 1 if self.num_pairs else 2 * (seeds - 1)
            return max(self.df, sample_df) if self.is_borrowed else sample_df

        # With n seeds, the standard error is sd / √n. The required √n depends on n through the degrees of freedom.
        def required_sqrt_seeds(df: float) -> float:
            return minimum_detectable_effect(df, level=level) * ratio

        min_seeds = 1 if self.is_borrowed else 2
        z_test_seeds = math.ceil(required_sqrt_seeds(math.inf) ** 2)  # a close lower bound
        seeds = max(min_seeds, z_test_seeds)
        while seeds < 1000 and required_sqrt_seeds(degrees_of_freedom(seeds)) > math.sqrt(seeds):
            seeds += 1
        return seeds


def compare_means(
    a: Runs, b: Runs, seed_variance: SeedVariance | None = None, *, are_pairs: bool | None = None
) -> Difference | None:
    """Test the mean loss of recipe B minus the mean loss of recipe A.

    If A and B have the same seeds and no variance is borrowed from other recipes, this is the paired t-test. Otherwise
    the test is unpaired and uses every run, unless runs with the same seed are clearly correlated and pairing gives the
    narrower interval.

    Args:
        a: Seed → final loss of A.
        b: Seed → final loss of B.
        seed_variance: An estimate from a larger set of runs or from the user; None uses only the runs of A and B.
        are_pairs: Force the paired test on the shared seeds (True) or the unpaired test (False).

    Returns:
        None if the variance cannot be estimated.
    """
    a = drop_identical_runs(a, seed_variance)
    b = drop_identical_runs(b, seed_variance)
    if are_pairs is not None:
        return _paired_test(a, b, seed_variance) if are_pairs else _unpaired_test(a, b, seed_variance)

    paired = _paired_test(a, b, seed_variance)
    unpaired = _unpaired_test(a, b, seed_variance)
    if paired is None or unpaired is None:
        return unpaired

    if a.keys() == b.keys():
        if seed_variance is None:
            return paired
        if not seed_variance.is_moderated and seed_variance.has_reliable_residual:
            return paired
    elif paired.num_pairs < MIN_PARTIAL_PAIRS:
        return unpaired

    if seed_variance is None:
        # One-sided F-test that paired differences vary less than the differences of independent runs.
        variance_ratio = (paired.sd / unpaired.sd) ** 2
        unpaired_df = max(len(a), len(b)) - 1
        p_value = 1 - f_tail(variance_ratio, paired.df, unpaired_df)
        is_correlated = p_value < PRETEST_LEVEL
    else:
        is_correlated = seed_variance.has_seed_effect and paired.is_borrowed
    if is_correlated and paired.half_width() < unpaired.half_width():
        return paired
    return unpaired


def drop_identical_runs(runs: Runs, seed_variance: SeedVariance | None) -> Runs:
    """Keep only one run if all seeds have the same loss and no standard deviation (sd) is given."""
    is_sd_given = seed_variance is not None and not seed_variance.is_moderated
    if len(set(runs.values())) > 1 or is_sd_given:
        return runs
    first_seed = next(iter(runs))
    return {first_seed: runs[first_seed]}  # copies are not replicates


def infer_rounding_step(losses: Iterable[float]) -> float:
    """Find the unit of the last decimal place that the losses use, between 1 and 1e-12: 0.01 for [3.2, 3.25]."""
    values = list(losses)
    for decimals in range(12):
        if all(round(value, decimals) == value for value in values):
            return 10.0**-decimals
    return 10.0**-12


def _paired_test(a: Runs, b: Runs, seed_variance: SeedVariance | None) -> Difference | None:
    """Test B minus A on their shared seeds; return None if these are too few."""
    differences = [b[seed] - a[seed] for seed in a if seed in b]
    is_sd_given = seed_variance is not None and not seed_variance.is_moderated
    min_pairs = 1 if is_sd_given else 2
    if len(differences) < min_pairs:
        return None

    sample = sample_variance(differences)
    if any(differences):
        # Rounded losses can differ by the same amount for every seed. Rounding adds variance step² / 12 to each.
        rounding_step = infer_rounding_step([*a.values(), *b.values()])
        sample = Variance(max(sample.value, rounding_step**2 / 6), sample.df)

    estimate = sample
    test = "paired t-test"
    if seed_variance is not None:
        # The seed effect cancels in a difference, which leaves the residuals of two runs.
        prior = Variance(2 * seed_variance.residual_sd**2, seed_variance.residual_df)
        if is_sd_given and prior.value:
            estimate = prior
            test = _name_common_sd_test(prior)
        # Near-identical recipes give a tiny prior. Use it only if this pair is not significantly noisier.
        elif prior.value and f_tail(sample.value / prior.value, sample.df, prior.df) >= PRETEST_LEVEL:
            # Similar recipes have correlated residuals, so the ANOVA overstates the prior's degrees of freedom.
            prior = Variance(prior.value, min(prior.df, 2 * sample.df))
            estimate = moderate(sample, prior)
            test = "moderated paired t-test"
    if not estimate.df:
        return None

    sd = math.sqrt(estimate.value)
    return Difference(
        mean=fmean(differences),
        standard_error=sd / math.sqrt(len(differences)),
        df=estimate.df,
        num_pairs=len(differences),
        sd=sd,
        is_borrowed=estimate is not sample,
        test=test,
    )


def _unpaired_test(a: Runs, b: Runs, seed_variance: SeedVariance | None) -> Difference | None:
    """Test B minus A on all runs; return None if both variance estimates are zero."""
    small, large = sorted((a, b), key=len)
    small_var = sample_variance(small.values())
    large_var = sample_variance(large.values())
    max_df = small_var.df + large_var.df

    is_borrowed = True
    has_separate_variances = True
    if seed_variance is not None:
        small_var = seed_variance.variance(small.values())
        large_var = seed_variance.variance(large.values())
        has_separate_variances = seed_variance.is_moderated
        max_df = max(max_df, min(max_df + PRIOR_DF, seed_variance.df))  # both sides share one prior
        test = "moderated Welch t-test" if seed_variance.is_moderated else _name_common_sd_test(large_var)
    elif len(small) == 1:
        small_var = large_var
        has_separate_variances = False
        test = "Student's t-test (prediction interval)"
    elif len(small) < len(large) and small_var.df < PRIOR_DF:
        # Welch's test would have little more than the small sample's 1 to 3 degrees of freedom.
        small_var = moderate(small_var, large_var)
        test = "moderated Welch t-test"
    else:
        is_borrowed = False
        test = "Welch's t-test"

    small_mean_var = small_var.value / len(small)
    large_mean_var = large_var.value / len(large)
    difference_var = small_mean_var + large_mean_var
    if not difference_var:
        return None

    df = large_var.df
    if has_separate_variances:
        welch_df = difference_var**2 / (small_mean_var**2 / small_var.df + large_mean_var**2 / large_var.df)
        df = min(max_df, welch_df)
    return Difference(
        mean=fmean(b.values()) - fmean(a.values()),
        standard_error=math.sqrt(difference_var),
        df=df,
        num_pairs=0,
        sd=math.sqrt(small_var.value + large_var.value),
        is_borrowed=is_borrowed,
        test=test,
    )


def _name_common_sd_test(common: Variance) -> str:
    return "z-test with the given sd" if math.isinf(common.df) else "t-test with the pooled sd"


def max_sd_for_significance(gap: float, num_seeds: int, other_num_seeds: int) -> float:
    """Compute the largest known sd across seeds at which a gap between two means is significant (z-test)."""
    max_standard_error = abs(gap) / t_quantile(0.975, math.inf)
    return max_standard_error / math.sqrt(1 / num_seeds + 1 / other_num_seeds)


def pairing_gain(a: Runs, b: Runs) -> tuple[float, float]:
    """Measure the benefit of pairing by seed.

    Returns:
        The correlation of the two recipes across shared seeds, and the factor by which an unpaired test needs more
        seeds. Both are NaN if a variance is zero or there are fewer than three shared seeds, since two points are
        always perfectly correlated.
    """
    shared_seeds = [seed for seed in a if seed in b]
    if len(shared_seeds) < 3:
        return math.nan, math.nan

    variance_a = variance([a[seed] for seed in shared_seeds])
    variance_b = variance([b[seed] for seed in shared_seeds])
    paired_variance = variance([b[seed] - a[seed] for seed in shared_seeds])
    if variance_a == 0 or variance_b == 0:
        return math.nan, math.nan

    # Var(b - a) = Var(a) + Var(b) - 2 Cov(a, b)
    unpaired_variance = variance_a + variance_b
    correlation = (unpaired_variance - paired_variance) / (2 * math.sqrt(variance_a * variance_b))
    seed_factor = unpaired_variance / paired_variance if paired_variance else math.inf
    return correlation, seed_factor
