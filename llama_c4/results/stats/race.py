"""Race recipes: give more seeds to any that may be among the best, and eliminate the clearly worse ones.

This is the sequential selection procedure of Kim and Nelson (2001), with the seed variance pooled over all recipes.
Each of k recipes has losses for the same n seeds, and the goal is to select the best m. In each elimination round, j
beats i if mean_i - mean_j > W(n), and i is eliminated once m recipes beat it:

    W(n) = max(0, h2 s2 / (2 tie n) - tie / 2)
    h2   = f ((2 risk / (m (k - m)))^(-2/f) - 1)

    tie    indifference zone: smaller loss differences need not be resolved
    risk   allowed probability of eliminating one of the true best m
    f      degrees of freedom of the pooled standard deviation sigma
    s2     variance of the difference between a run of i and a run of j in the first round; at least 2 sigma²

If the true best m are better than the rest by `tie`, each survives with probability at least 1 - risk. That bound
covers only elimination. `estimate_risk` also accounts for the final cut to a fixed number of recipes.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

import numpy as np
lazy from scipy.stats import levene

from llama_c4.results.json_keys import json_key
from llama_c4.results.stats.seed_variance import Losses, SeedVariance, estimate_pooled_variance

DEFAULT_RISK = 0.05
"""Default probability of eliminating a true best recipe."""
_NUM_RACES = 10_000
"""Number of simulated races. The standard error of a 5% risk is then 0.2 percentage points."""
_MAX_SEEDS = 1000


@dataclass(frozen=True)
class Elimination:
    """The reason for a recipe's elimination.

    Attributes:
        by: The recipes that beat it, best first.
        gap: Its mean loss minus the mean loss of the worst recipe in `by`, in nats per token.
        margin: The elimination margin W(n) that `gap` exceeded.
    """

    by: tuple[str, ...]
    gap: float = field(metadata=json_key("behind"))
    margin: float = field(metadata=json_key("needed"))


@dataclass(frozen=True)
class Race:
    """The parameters of a race, which are fixed in the first elimination round.

    Attributes:
        top: m, the number of recipes to select.
        tie: Indifference zone: smaller differences need not be resolved. In nats per token.
        risk: Allowed probability of eliminating a true best recipe.
        initial_losses: The losses in the first round, all finite.
    """

    top: int
    tie: float
    risk: float
    seed_variance: SeedVariance
    initial_losses: Losses

    @classmethod
    def begin(
        cls, initial_losses: Losses, *, top: int, tie: float, risk: float, seed_variance: SeedVariance | None = None
    ) -> Race:
        """Start a race of recipes that share at least two seeds. The class docstring describes the arguments.

        If `seed_variance` (an estimate from other runs) is None, the variance is pooled over all recipes or, if their
        variances differ significantly, only over the recipes near the best.
        """
        estimate = seed_variance or estimate_pooled_variance(initial_losses, near=math.inf)
        if seed_variance is None and _fails_levene(initial_losses):
            estimate = estimate_pooled_variance(initial_losses)
        assert estimate is not None
        return cls(top, tie, risk, estimate, initial_losses)

    @property
    def h2(self) -> float:
        """The Kim-Nelson constant h² of this race."""
        return compute_h2(len(self.initial_losses), self.top, self.seed_variance.residual_df, self.risk)

    def pooled_margin(self, num_seeds: int) -> float:
        """Compute the elimination margin W(n) for n = `num_seeds`, using the pooled variance."""
        difference_variance = 2 * self.seed_variance.residual_sd**2
        return float(_elimination_margin(self.h2, difference_variance, self.tie, num_seeds))

    def eliminate(self, losses: Losses) -> dict[str, Elimination]:
        """Run an elimination round and return the eliminated recipes.

        Args:
            losses: Losses of the surviving recipes, all finite and with the same seeds.
        """
        means = {name: math.fsum(runs.values()) / len(runs) for name, runs in losses.items()}
        names = sorted(losses, key=lambda name: means[name])
        sorted_means = np.array([means[name] for name in names])
        gaps = sorted_means[:, None] - sorted_means  # [recipes, recipes]

        # Each pair's variance comes from the first round, and is at least the pooled variance.
        initial_seeds = list(self.initial_losses[names[0]])
        initial_rows = []
        for name in names:
            initial_rows.append([self.initial_losses[name][seed] for seed in initial_seeds])
        initial = np.array(initial_rows)  # [recipes, seeds]
        pair_variance = np.var(initial[:, None] - initial, axis=2, ddof=1)  # [recipes, recipes]
        variance = np.maximum(2 * self.seed_variance.residual_sd**2, pair_variance)
        num_seeds = len(losses[names[0]])
        margins = _elimination_margin(self.h2, variance, self.tie, num_seeds)

        eliminated = {}
        for index, name in enumerate(names):
            better = np.flatnonzero(gaps[index] > margins[index])
            if len(better) >= self.top:
                deciding_pair = index, better[-1]
                eliminated[name] = Elimination(
                    by=tuple(names[other] for other in better),
                    gap=float(gaps[deciding_pair]),
                    margin=float(margins[deciding_pair]),
                )
        return eliminated


def _fails_levene(losses: Losses) -> bool:
    """Check whether the recipes' variances differ, by Levene's test at the 1% level.

    Do not switch to another test: that would change the decisions of multi-stage sweeps that are already submitted.
    """
    residuals = [np.array(list(runs.values())) - fmean(runs.values()) for runs in losses.values()]
    with np.errstate(divide="ignore", invalid="ignore"):
        result = levene(*residuals, center="mean")
    return bool(math.isfinite(result.statistic) and result.pvalue < 0.01)


def _elimination_margin(h2: float, variance: Any, indifference_zone: float, num_seeds: int) -> Any:
    """Compute W(n) from the variance of the difference of two runs, a number or an array."""
    return np.maximum(0, h2 * variance / (2 * indifference_zone * num_seeds) - indifference_zone / 2)


def compute_h2(num_recipes: int, num_best: int, df: float, risk: float) -> float:
    """Compute the Kim-Nelson constant h² (see the module docstring); 0 if no recipe needs to be eliminated."""
    if num_recipes <= num_best:
        return 0.0
    num_pairs = num_best * (num_recipes - num_best)
    log_term = 2 * math.log(num_pairs / (2 * risk))
    return log_term if math.isinf(df) else df * math.expm1(log_term / df)


@dataclass(frozen=True)
class RaceRisk:
    """The risk of a race and, if that exceeds the allowed risk, two ways to reduce it. The field names are JSON keys.

    `carry` and `seeds` are None if the allowed risk is already met, or if no value meets it.

    Attributes:
        total: Probability that a truly best recipe is not promoted.
        carry: Fewest recipes to promote in order to meet the allowed risk.
        seeds: Fewest seeds per recipe that one extra elimination round would need to meet the allowed risk.
    """

    total: float
    carry: int | None = None
    seeds: int | None = None


def estimate_risk(
    num_recipes: int,
    seeds_per_round: Sequence[int],
    seed_variance: SeedVariance,
    *,
    top: int,
    carry: int,
    tie: float,
    target: float,
) -> RaceRisk:
    """Estimate the probability that a race loses a truly best recipe, by elimination or in the final cut.

    This is a seeded Monte Carlo simulation of the least favourable case: the best recipes are equal, all others are
    worse by exactly `tie`, and losses are normal with a common standard deviation. It uses the same elimination margin
    for all pairs, so it eliminates slightly more recipes than `Race`, which widens the margin of a noisy pair.

    Args:
        num_recipes: Number of recipes, more than `top`.
        seeds_per_round: Cumulative number of seeds per recipe in each elimination round.
        seed_variance: The true variance in the simulation. Each simulated race estimates it with the same degrees of
            freedom.
        top: Number of truly best recipes, all of which must be promoted.
        carry: Number of survivors that are promoted.
        tie: Smallest loss difference that matters (the indifference zone), in nats per token.
        target: The allowed risk.
    """
    true_means = np.where(np.arange(num_recipes) < top, 0.0, tie)
    df = seed_variance.residual_df
    h2 = compute_h2(num_recipes, top, df, target)  # the constant h² that sets the width of the elimination margin

    def simulate_worst_ranks(seed_counts: Sequence[int]) -> np.ndarray:
        """Simulate the final rank of the worst-ranked truly best recipe, [races]; inf if one was eliminated."""
        rng = np.random.default_rng(0)
        variance_ratio = 1.0 if math.isinf(df) else rng.chisquare(df, (_NUM_RACES, 1)) / df  # estimated / true
        variance = 2 * seed_variance.residual_sd**2 * variance_ratio

        loss_sums = np.zeros((_NUM_RACES, num_recipes))  # inf marks an eliminated recipe
        previous_count = 0
        for count in seed_counts:
            new_seeds = count - previous_count
            sum_sd = seed_variance.residual_sd * math.sqrt(new_seeds)
            loss_sums += rng.normal(new_seeds * true_means, sum_sd, loss_sums.shape)

            # A recipe is beaten by `top` others exactly if it is beaten by the recipe at rank `top`.
            reference = np.partition(loss_sums, top - 1, axis=1)[:, [top - 1]]  # [races, 1]
            margin = _elimination_margin(h2, variance, tie, count)
            is_eliminated = (loss_sums - reference) / count > margin
            loss_sums[is_eliminated] = np.inf
            previous_count = count

        worst_top_sum = loss_sums[:, :top].max(axis=1)
        worst_ranks = (loss_sums <= worst_top_sum[:, None]).sum(axis=1)
        return np.where(np.isinf(worst_top_sum), np.inf, worst_ranks)

    def extra_round_meets_target(num_seeds: int) -> bool:
        worst_ranks = simulate_worst_ranks([*seeds_per_round, num_seeds])
        return bool(np.mean(worst_ranks > carry) <= target)

    ranks = simulate_worst_ranks(seeds_per_round)
    total = float(np.mean(ranks > carry))
    if total <= target:
        return RaceRisk(total)

    carries = range(carry, num_recipes + 1)
    sufficient_carry = next((count for count in carries if np.mean(ranks > count) <= target), None)

    # Binary search for the first seed count that meets the target.
    candidate_seed_counts = range(seeds_per_round[-1] + 1, _MAX_SEEDS + 1)
    index = bisect_left(candidate_seed_counts, True, key=extra_round_meets_target)
    sufficient_seeds = candidate_seed_counts[index] if index < len(candidate_seed_counts) else None
    return RaceRisk(total, sufficient_carry, sufficient_seeds)
