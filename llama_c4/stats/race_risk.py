"""The probability that a race loses a true best recipe, by elimination or by the final cut to `carry` recipes.

It is a seeded Monte Carlo estimate in the least favourable configuration: the `top` best recipes are equal, all others
are worse by exactly `tie`, and losses are normal with one standard deviation. All pairs use the pooled threshold, so
the simulation eliminates slightly more than `Race`, which raises the threshold of a noisy pair.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from llama_c4.stats.race import compute_h2, elimination_margin
from llama_c4.stats.seed_variance import Noise

_RACES = 10_000
"""The standard error of a 5% risk is then 0.2 percentage points."""
_MAX_SEEDS = 1000


@dataclass(frozen=True)
class RaceRisk:
    """The risk of a race, and two alternative settings that meet its target.

    Attributes:
        total: Probability that a true best recipe is not promoted.
        carry: Smallest sufficient `carry`; None if the target is met or no value meets it.
        seeds: Seeds per recipe at one additional analysis that is sufficient; None in the same cases.
    """

    total: float
    carry: int | None = None
    seeds: int | None = None


def estimate_risk(
    recipes: int, seeds: Sequence[int], noise: Noise, *, top: int, carry: int, tie: float, target: float
) -> RaceRisk:
    """Simulate races of more than `top` recipes.

    Args:
        seeds: Seeds per recipe at each analysis.
        noise: Taken as the truth; each simulated race estimates it with the same degrees of freedom.
        target: The `risk` setting of the race.
    """
    truth = np.where(np.arange(recipes) < top, 0.0, tie)
    h2, df = compute_h2(recipes, top, noise.freedom, target), noise.freedom

    def required_carry(analyses: Sequence[int]) -> np.ndarray:
        """Return the final rank of the last true best recipe, [races]; infinite if one was eliminated."""
        rng = np.random.default_rng(0)
        variance = 2 * noise.sigma**2 * (1.0 if math.isinf(df) else rng.chisquare(df, (_RACES, 1)) / df)
        sums, done = np.zeros((_RACES, recipes)), 0
        for count in analyses:
            sums += rng.normal((count - done) * truth, noise.sigma * math.sqrt(count - done), sums.shape)
            reference = np.partition(sums, top - 1, axis=1)[:, [top - 1]]
            sums[(sums - reference) / count > elimination_margin(h2, variance, tie, count)] = np.inf
            done = count
        last = sums[:, :top].max(axis=1)
        return np.where(np.isinf(last), np.inf, (sums <= last[:, None]).sum(axis=1))

    ranks = required_carry(seeds)
    total = float(np.mean(ranks > carry))
    if total <= target:
        return RaceRisk(total)
    enough_carry = next((count for count in range(carry, recipes + 1) if np.mean(ranks > count) <= target), None)
    counts = range(seeds[-1] + 1, _MAX_SEEDS + 1)
    index = bisect_left(
        counts, True, key=lambda count: bool(np.mean(required_carry([*seeds, count]) > carry) <= target)
    )
    return RaceRisk(total, enough_carry, counts[index] if index < len(counts) else None)
