"""Estimate the probability that a race (see `race.py`) loses one of the truly best configurations.

A race eliminates configurations in rounds of more and more seeds, then promotes a fixed number of survivors to the next
stage of a sweep. A good configuration can be lost at either step. This module runs a seeded Monte Carlo simulation of
the least favourable case: the best configurations are equal, all others are worse by exactly the smallest loss
difference that matters, and losses are normal with a common standard deviation.

The simulation uses the same elimination margin for all pairs, so it eliminates slightly more configurations than
`Race`, which widens the margin of a noisy pair.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from llama_c4.studies.stats.race import compute_h2, elimination_margin
from llama_c4.studies.stats.seed_variance import SeedVariance

_NUM_RACES = 10_000
"""Number of simulated races. The standard error of a 5% risk is then 0.2 percentage points."""
_MAX_SEEDS = 1000


@dataclass(frozen=True)
class RaceRisk:
    """The risk of a race and, if that exceeds the allowed risk, two ways to reduce it. The field names are JSON keys.

    `carry` and `seeds` are None if the allowed risk is already met, or if no value meets it.

    Attributes:
        total: Probability that a truly best configuration is not promoted.
        carry: Fewest configurations to promote in order to meet the allowed risk.
        seeds: Fewest seeds per configuration that one extra elimination round would need to meet the allowed risk.
    """

    total: float
    carry: int | None = None
    seeds: int | None = None


def estimate_risk(
    num_configs: int,
    seeds_per_round: Sequence[int],
    seed_variance: SeedVariance,
    *,
    top: int,
    carry: int,
    tie: float,
    target: float,
) -> RaceRisk:
    """Estimate the risk of a race by simulation.

    Args:
        num_configs: Number of configurations, more than `top`.
        seeds_per_round: Cumulative number of seeds per configuration in each elimination round.
        seed_variance: The true variance in the simulation. Each simulated race estimates it with the same degrees of
            freedom.
        top: Number of truly best configurations, all of which must be promoted.
        carry: Number of survivors that are promoted.
        tie: Smallest loss difference that matters (the indifference zone), in nats per token.
        target: The allowed risk.
    """
    true_means = np.where(np.arange(num_configs) < top, 0.0, tie)
    df = seed_variance.freedom
    h2 = compute_h2(num_configs, top, df, target)  # the constant h² that sets the width of the elimination margin

    def simulate_worst_ranks(seed_counts: Sequence[int]) -> np.ndarray:
        """Simulate the final rank of the worst-ranked truly best configuration, [races]; inf if one was eliminated."""
        rng = np.random.default_rng(0)
        variance = 2 * seed_variance.sigma**2 * (1.0 if math.isinf(df) else rng.chisquare(df, (_NUM_RACES, 1)) / df)
        loss_sums, previous_count = np.zeros((_NUM_RACES, num_configs)), 0
        for count in seed_counts:
            loss_sums += rng.normal(
                (count - previous_count) * true_means,
                seed_variance.sigma * math.sqrt(count - previous_count),
                loss_sums.shape,
            )
            reference = np.partition(loss_sums, top - 1, axis=1)[:, [top - 1]]
            loss_sums[(loss_sums - reference) / count > elimination_margin(h2, variance, tie, count)] = np.inf
            previous_count = count
        worst_top_sum = loss_sums[:, :top].max(axis=1)
        return np.where(np.isinf(worst_top_sum), np.inf, (loss_sums <= worst_top_sum[:, None]).sum(axis=1))

    ranks = simulate_worst_ranks(seeds_per_round)
    total = float(np.mean(ranks > carry))
    if total <= target:
        return RaceRisk(total)
    sufficient_carry = next(
        (count for count in range(carry, num_configs + 1) if np.mean(ranks > count) <= target), None
    )
    candidate_seed_counts = range(seeds_per_round[-1] + 1, _MAX_SEEDS + 1)
    index = bisect_left(
        candidate_seed_counts,
        True,
        key=lambda count: bool(np.mean(simulate_worst_ranks([*seeds_per_round, count]) > carry) <= target),
    )
    return RaceRisk(
        total, sufficient_carry, candidate_seed_counts[index] if index < len(candidate_seed_counts) else None
    )
