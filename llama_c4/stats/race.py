"""Race recipes: give more seeds to recipes that may be among the best, and eliminate recipes that are clearly worse.

A recipe is a configuration apart from its seeds. This is the sequential selection procedure of Kim and Nelson (2001),
with the variance pooled over all recipes. Each of k recipes has losses for the same n seeds, and the goal is to select
the best m. Recipe l beats recipe i if mean_i - mean_l > W(n), and i is eliminated once m recipes beat it:

    h2   = f ((2 risk / (m (k - m)))^(-2/f) - 1)         f: degrees of freedom of the pooled sd sigma
    W(n) = max(0, h2 s2 / (2 tie n) - tie / 2)           s2: variance of the difference between a run of i and a run of
                                                         l at the first analysis, and at least 2 sigma²

If the true best m recipes are better than the rest by the margin `tie`, each survives with probability at least 1 -
risk. That bound covers only elimination. `race_risk` also accounts for the final cut to a fixed number of recipes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np

from llama_c4.stats.seed_variance import Losses, Noise, estimate_pooled_noise

DEFAULT_RISK = 0.05
"""Default probability of eliminating a true best recipe."""


@dataclass(frozen=True)
class Elimination:
    """The reason for a recipe's elimination. The field names are JSON keys.

    Attributes:
        by: The recipes that beat it, best first.
        behind: Its mean loss minus the mean loss of the worst recipe in `by`, in nats per token.
        needed: The elimination margin W(n) that `behind` exceeded.
    """

    by: tuple[str, ...]
    behind: float
    needed: float


@dataclass(frozen=True)
class Race:
    """The parameters of a race, which are fixed at the first interim analysis.

    Attributes:
        top: m, the number of recipes to select.
        tie: Indifference zone: smaller differences need not be resolved. In nats per token.
        risk: Allowed probability of eliminating a true best recipe.
        noise: Variance across seeds.
        initial_losses: The losses at the first analysis, all finite.
    """

    top: int
    tie: float
    risk: float
    noise: Noise
    initial_losses: Losses

    @classmethod
    def begin(cls, first: Losses, *, top: int, tie: float, risk: float, noise: Noise | None = None) -> Race:
        """Start a race of recipes that share at least two seeds.

        Args:
            first: The losses at the first analysis.
            noise: A variance estimate from other runs. By default, the variance is pooled over all recipes. If their
                variances differ significantly, it is pooled only over the recipes near the best.
        """
        estimate = noise or estimate_pooled_noise(first, near=math.inf)
        if noise is None and _fails_levene(first):
            estimate = estimate_pooled_noise(first)
        assert estimate is not None
        return cls(top, tie, risk, estimate, first)

    @property
    def h2(self) -> float:
        return compute_h2(len(self.initial_losses), self.top, self.noise.freedom, self.risk)

    def pooled_margin(self, seeds: int) -> float:
        """Compute the elimination margin W(n) after `seeds` seeds, for two recipes with the pooled variance."""
        return float(elimination_margin(self.h2, 2 * self.noise.sigma**2, self.tie, seeds))

    def eliminate(self, losses: Losses) -> dict[str, Elimination]:
        """Run an interim analysis and return the eliminated recipes.

        Args:
            losses: Losses of the surviving recipes, all finite and with the same seeds.
        """
        means = {name: math.fsum(runs.values()) / len(runs) for name, runs in losses.items()}
        names = sorted(losses, key=means.__getitem__)
        sorted_means = np.array([means[name] for name in names])
        initial = np.array(
            [[self.initial_losses[name][seed] for seed in self.initial_losses[names[0]]] for name in names]
        )
        pair_variance = np.var(initial[:, None] - initial, axis=2, ddof=1)
        gaps = sorted_means[:, None] - sorted_means
        variance = np.maximum(2 * self.noise.sigma**2, pair_variance)
        margins = elimination_margin(self.h2, variance, self.tie, len(losses[names[0]]))
        eliminated = {}
        for index, name in enumerate(names):
            better = np.flatnonzero(gaps[index] > margins[index])
            if len(better) >= self.top:
                deciding_pair = index, better[-1]
                eliminated[name] = Elimination(
                    tuple(names[other] for other in better), float(gaps[deciding_pair]), float(margins[deciding_pair])
                )
        return eliminated


def _fails_levene(losses: Losses) -> bool:
    """Check whether the recipes' variances differ, by Levene's test at the 1% level.

    Do not switch to another test: that would change the decisions of campaigns that are already submitted.
    """
    from scipy.stats import levene

    residuals = [np.array(list(runs.values())) - fmean(runs.values()) for runs in losses.values()]
    with np.errstate(divide="ignore", invalid="ignore"):
        result = levene(*residuals, center="mean")
    return bool(math.isfinite(result.statistic) and result.pvalue < 0.01)


def elimination_margin(h2: float, variance: Any, tie: float, seeds: int) -> Any:
    """Compute W(n) from the variance of the difference of two runs, a number or an array."""
    return np.maximum(0, h2 * variance / (2 * tie * seeds) - tie / 2)


def compute_h2(recipes: int, top: int, df: float, risk: float) -> float:
    """Compute the Kim-Nelson constant h² = 2 f eta; 0 if there are no more than `top` recipes."""
    if recipes <= top:
        return 0.0
    log_term = 2 * math.log(top * (recipes - top) / (2 * risk))
    return log_term if math.isinf(df) else df * math.expm1(log_term / df)
