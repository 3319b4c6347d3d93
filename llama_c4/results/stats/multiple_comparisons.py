"""Compare many recipes with the best one: simultaneous intervals, subset selection and selection bias."""

import math
import sys
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cache, cached_property
from statistics import fmean

import numpy as np
lazy from scipy.special import ndtr

from llama_c4.results.stats.distributions import (
    DEFAULT_CONFIDENCE,
    build_scale_quadrature,
    find_root,
    minimum_detectable_effect,
    t_quantile,
    tukey_critical,
    tukey_tail,
)
from llama_c4.results.stats.seed_variance import Losses, SeedVariance, select_non_diverged_recipes
from llama_c4.results.stats.t_tests import DEFAULT_TIE_MARGIN, Difference, compare_means

EXTENDED_CONFIDENCE = 0.99
"""The confidence level of a tuned comparison that got more seeds after it had a result."""


class Verdict(StrEnum):
    """The result of a test, with its value in JSON."""

    SIGNIFICANT = "shown"
    EQUIVALENT = "equal"
    INCONCLUSIVE = "undecided"


@dataclass(frozen=True)
class Contrast:
    """A loss difference, adjusted for all pairwise comparisons (Tukey's method, as in Games-Howell).

    The adjustment allows the reference recipe to be chosen after seeing the losses. With only two recipes, it has no
    effect.

    Tuned settings miss their optimum by the same amount on every seed. The half-width H therefore combines the
    half-width h of the seeds with the tuning error tau, where z is the normal quantile: H = sqrt(h² + z² tau²).

    Attributes:
        num_recipes: Number of recipes that are compared.
        tuning_error: The root sum of squares of both recipes' tuning errors, in nats per token.
        confidence: The level of `interval`.
    """

    difference: Difference
    num_recipes: int
    tuning_error: float = 0.0
    confidence: float = DEFAULT_CONFIDENCE

    @property
    def seed_half_width(self) -> float:
        """The part h of the half-width, which shrinks with more seeds."""
        critical = tukey_critical(self.num_recipes, self.difference.df, self.confidence)
        return critical * self.difference.standard_error

    @property
    def tuning_half_width(self) -> float:
        """The part z tau of the half-width."""
        z = t_quantile((1 + self.confidence) / 2, math.inf)
        return z * self.tuning_error

    @cached_property
    def interval(self) -> tuple[float, float]:
        """The simultaneous confidence interval."""
        half_width = math.hypot(self.seed_half_width, self.tuning_half_width)
        return self.difference.mean - half_width, self.difference.mean + half_width

    @cached_property
    def t(self) -> float:
        """The statistic that gives `p`. A tuning error makes it smaller in magnitude than that of the seeds."""
        diff = self.difference
        if not self.tuning_error:
            return diff.t

        # Searching over the seeds' critical value, instead of over p, avoids inverting Tukey's distribution.
        def excess_half_width(critical: float) -> float:
            alpha = max(tukey_tail(critical, self.num_recipes, diff.df), sys.float_info.min)
            z = -t_quantile(alpha / 2, math.inf)
            half_width = math.hypot(critical * diff.standard_error, z * self.tuning_error)
            return half_width - abs(diff.mean)

        critical = find_root(excess_half_width, 0.0, abs(diff.t))
        return math.copysign(critical, diff.t)

    @cached_property
    def p(self) -> float:
        """The adjusted two-sided p-value: the interval at the level 1 - p just touches zero."""
        return tukey_tail(self.t, self.num_recipes, self.difference.df)

    @property
    def detectable_effect(self) -> float:
        """The minimum detectable effect of an unadjusted test at 80% power. Its parts combine like the half-width's."""
        diff = self.difference
        seed_part = minimum_detectable_effect(diff.df, level=self.confidence) * diff.standard_error
        tuning_part = minimum_detectable_effect(math.inf, level=self.confidence) * self.tuning_error
        return math.hypot(seed_part, tuning_part)

    def required_seeds(self, effect: float) -> int | None:
        """Compute the total seeds per recipe that make `effect` detectable; None if the tuning error prevents that."""
        level = self.confidence
        if not self.tuning_error:
            return self.difference.required_seeds(effect, level)
        if effect < self.detectable_effect:  # the study has to add seeds
            level = max(level, EXTENDED_CONFIDENCE)
        tuning_part = minimum_detectable_effect(math.inf, level=level) * self.tuning_error
        if effect <= tuning_part:
            return None
        seed_part = math.sqrt(effect**2 - tuning_part**2)
        return self.difference.required_seeds(seed_part, level)

    def verdict(self, equivalence_margin: float = DEFAULT_TIE_MARGIN) -> Verdict:
        """Classify the difference, by the same rule for every command.

        It is significant if `interval` excludes 0. Otherwise it is equivalent if it is within ±`equivalence_margin`:
        for two recipes by two one-sided tests, which use the 90% interval at a `confidence` of 95%, and for more by
        the simultaneous `interval`.
        """
        low, high = self.interval
        if low > 0 or high < 0:
            return Verdict.SIGNIFICANT
        if self.num_recipes == 2:
            tost_confidence = 2 * self.confidence - 1
            low, high = replace(self, confidence=tost_confidence).interval
        if max(-low, high) <= equivalence_margin:
            return Verdict.EQUIVALENT
        return Verdict.INCONCLUSIVE


def order_by_mean(losses: Losses) -> list[str]:
    """List the recipes whose losses are all finite, lowest mean first."""
    return sorted(select_non_diverged_recipes(losses), key=lambda name: fmean(losses[name].values()))


def contrast_with_best(losses: Losses, seed_variance: SeedVariance | None) -> dict[str, Contrast]:
    """Test each recipe whose losses are all finite against the best, omitting any that cannot be tested."""
    names = order_by_mean(losses)
    if not names:
        return {}
    best_name, *other_names = names

    contrasts = {}
    for name in other_names:
        difference = compare_means(losses[best_name], losses[name], seed_variance)
        if difference is not None:
            contrasts[name] = Contrast(difference, num_recipes=len(names))
    return contrasts


def select_best_subset(losses: Losses, seed_variance: SeedVariance) -> list[str]:
    """Select a subset that contains the true best recipe with 95% probability (Gupta), lowest mean first.

    The subset can be smaller than the set of recipes whose `Contrast.interval` includes zero. Do not report both,
    because they would appear to contradict each other.
    """
    excluded = set()
    for name, contrast in contrast_with_best(losses, seed_variance).items():
        diff = contrast.difference
        # Gupta's test is one-sided. Never exclude a recipe that a plain two-sided t-test would keep.
        critical = max(gupta_critical(contrast.num_recipes, diff.df), t_quantile(0.975, diff.df))
        if diff.t > critical:
            excluded.add(name)
    return [name for name in order_by_mean(losses) if name not in excluded]


@cache
def gupta_critical(num_recipes: int, df: float) -> float:
    """Compute Dunnett's one-sided critical value: the 95% quantile of max_i (Z_0 - Z_i) / sqrt(2 χ²_df / df)."""
    scales, weights = build_scale_quadrature(df, points=101)
    z = np.linspace(-9, 9, 91)
    density = np.exp(-(z**2) / 2)
    density /= density.sum()

    def excess_coverage(t: float) -> float:
        # Given the sd estimate and Z_0 = z, the comparisons are independent.
        pair_coverage = ndtr(math.sqrt(2) * t * scales[:, None] - z)  # [scales, z]
        joint_coverage = pair_coverage ** (num_recipes - 1)
        return float(weights @ joint_coverage @ density) - 0.95

    return find_root(excess_coverage, 1.0, 8 * t_quantile(0.975, df))


def compute_selection_bias(num_recipes: int, num_seeds: int, sd: float) -> float:
    """Compute the selection bias: how far the lowest mean of equally good recipes is below their true loss."""
    # Integrate the expected maximum of `num_recipes` standard normal values with the midpoint rule.
    z = np.linspace(-9, 9, 3601)
    max_cdf = ndtr(z) ** num_recipes
    expected_max = np.diff(max_cdf) @ (z[1:] + z[:-1]) / 2
    return float(expected_max) * sd / math.sqrt(num_seeds)
