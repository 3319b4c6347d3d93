"""Estimate the probability that a race (see `race.py`) fails to promote a true best recipe.

A recipe can be lost by elimination, or in the final cut that promotes only the best `carry` survivors. This module runs
a seeded Monte Carlo simulation of the least favourable case: the `top` best recipes are equal, all others are worse by
exactly `tie`, and losses are normal with a common standard deviation. All pairs use the pooled threshold, so the
simulation eliminates slightly more recipes than `Race`, which raises the threshold of a noisy pair.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from llama_c4.stats.race import compute_h2, elimination_margin
from llama_c4.stats.seed_variance import Noise

_NUM_RACES = 10_000
"""Number of simulated races. The standard error of a 5% risk is then 0.2 percentage points."""
_MAX_SEEDS = 1000


@dataclass(frozen=True)
class RaceRisk:
    """The risk of a race and, if that exceeds the allowed risk, two ways to reduce it. The field names are JSON keys.

    Attributes:
        total: Probability that a true best recipe is not promoted.
        carry: Smallest number of promoted recipes that meets the allowed risk.
        seeds: Smallest number of seeds per recipe at one additional analysis that meets the allowed risk. Like `carry`,
            it is None if the allowed risk is already met or no value meets it.
    """

    total: float
    carry: int | None = None
    seeds: int | None = None


def estimate_risk(
    recipes: int, seeds: Sequence[int], noise: Noise, *, top: int, carry: int, tie: float, target: float
) -> RaceRisk:
    """Estimate the risk of a race by simulation.

    Args:
        recipes: Number of recipes, more than `top`.
        seeds: Seeds per recipe at each analysis.
        noise: The true variance in the simulation. Each simulated race estimates it with the same degrees of freedom.
        target: The allowed risk (the race's `risk` setting).
    """
    true_means = np.where(np.arange(recipes) < top, 0.0, tie)
    h2, df = compute_h2(recipes, top, noise.freedom, target), noise.freedom

    def required_carry(analyses: Sequence[int]) -> np.ndarray:
        """Return the final rank of the worst-ranked true best recipe, [races]; infinite if any was eliminated."""
        rng = np.random.default_rng(0)
        variance = 2 * noise.sigma**2 * (1.0 if math.isinf(df) else rng.chisquare(df, (_NUM_RACES, 1)) / df)
        sums, previous_count = np.zeros((_NUM_RACES, recipes)), 0
        for count in analyses:
            sums += rng.normal(
                (count - previous_count) * true_means, noise.sigma * math.sqrt(count - previous_count), sums.shape
            )
            reference = np.partition(sums, top - 1, axis=1)[:, [top - 1]]
            sums[(sums - reference) / count > elimination_margin(h2, variance, tie, count)] = np.inf
            previous_count = count
        worst_top_sum = sums[:, :top].max(axis=1)
        return np.where(np.isinf(worst_top_sum), np.inf, (sums <= worst_top_sum[:, None]).sum(axis=1))

    ranks = required_carry(seeds)
    total = float(np.mean(ranks > carry))
    if total <= target:
        return RaceRisk(total)
    sufficient_carry = next((count for count in range(carry, recipes + 1) if np.mean(ranks > count) <= target), None)
    counts = range(seeds[-1] + 1, _MAX_SEEDS + 1)
    index = bisect_left(
        counts, True, key=lambda count: bool(np.mean(required_carry([*seeds, count]) > carry) <= target)
    )
    return RaceRisk(total, sufficient_carry, counts[index] if index < len(counts) else None)
