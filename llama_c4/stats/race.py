"""A race of recipes: more seeds for those that may be among the best, none for those that surely are not.

A sequential selection after Kim and Nelson (2001), with the noise pooled over all recipes. k recipes have a loss for
each of the same n seeds; m are wanted. i is too far behind l if mean_i - mean_l > W(n), and out if that is so for m l:

    h2   = f ((2 risk / (m (k - m)))^(-2/f) - 1)         f: degrees of freedom of the noise sigma
    W(n) = max(0, h2 s2 / (2 tie n) - tie / 2)           s2: variance of the difference of two runs of i and l, at the
                                                         first look, and at least 2 sigma²

Each truly best recipe that is better than the rest by `tie` stays in with a chance of 1 - risk or more. That bound
covers elimination only; `race_risk` adds the final cut to a fixed number of recipes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np

from llama_c4.stats.seed_variance import Losses, Noise, pooled

RISK = 0.05
"""The chance to lose one of the truly best."""


@dataclass(frozen=True)
class Out:
    """Why a recipe is out.

    Attributes:
        by: Those that it is too far behind, the best first.
        behind: How far it is behind the last of them, nats per target.
        needed: What was too far there.
    """

    by: tuple[str, ...]
    behind: float
    needed: float


@dataclass(frozen=True)
class Race:
    """What the first look fixes for all later ones.

    Attributes:
        top: m, how many recipes are wanted.
        tie: Differences below it are not worth a run, nats per target.
        first: The losses of the first look, all finite.
    """

    top: int
    tie: float
    risk: float
    noise: Noise
    first: Losses

    @classmethod
    def begin(cls, first: Losses, *, top: int, tie: float, risk: float, noise: Noise | None = None) -> Race:
        """A race of recipes that have two common seeds or more.

        Args:
            noise: Of another study; without it that of these runs counts, if they scatter unequally only of those near
                the best.
        """
        own = noise or pooled(first, near=math.inf)
        if noise is None and _fails_levene(first):
            own = pooled(first)
        assert own is not None
        return cls(top, tie, risk, own, first)

    @property
    def h2(self) -> float:
        return spread_allowed(len(self.first), self.top, self.noise.freedom, self.risk)

    def needed(self, seeds: int) -> float:
        """W of two recipes that scatter as all do: how far behind is too far after so many seeds."""
        return float(elimination_margin(self.h2, 2 * self.noise.sigma**2, self.tie, seeds))

    def look(self, losses: Losses) -> dict[str, Out]:
        """The recipes that drop out, with what they are behind.

        Args:
            losses: Of those that are still in, all finite and with the same seeds.
        """
        means = {name: math.fsum(runs.values()) / len(runs) for name, runs in losses.items()}
        names = sorted(losses, key=means.__getitem__)
        ordered = np.array([means[name] for name in names])
        first = np.array([[self.first[name][seed] for seed in self.first[names[0]]] for name in names])
        scatter = np.var(first[:, None] - first, axis=2, ddof=1)
        behind = ordered[:, None] - ordered
        variance = np.maximum(2 * self.noise.sigma**2, scatter)
        needed = elimination_margin(self.h2, variance, self.tie, len(losses[names[0]]))
        found = {}
        for place, name in enumerate(names):
            by = np.flatnonzero(behind[place] > needed[place])
            if len(by) >= self.top:
                last = place, by[-1]
                found[name] = Out(tuple(names[other] for other in by), float(behind[last]), float(needed[last]))
        return found


def _fails_levene(losses: Losses) -> bool:
    """Apply Levene's test at the 1% level. Another test would change the decisions of submitted campaigns."""
    from scipy.stats import levene

    residuals = [np.array(list(runs.values())) - fmean(runs.values()) for runs in losses.values()]
    with np.errstate(divide="ignore", invalid="ignore"):
        result = levene(*residuals, center="mean")
    return bool(math.isfinite(result.statistic) and result.pvalue < 0.01)


def elimination_margin(h2: float, variance: Any, tie: float, seeds: int) -> Any:
    """Compute W(n) from the variance of the difference of two runs, a number or an array."""
    return np.maximum(0, h2 * variance / (2 * tie * seeds) - tie / 2)


def spread_allowed(recipes: int, top: int, freedom: float, risk: float) -> float:
    """h2 = 2 f eta; 0 where there is nothing to select."""
    if recipes <= top:
        return 0.0
    luck = 2 * math.log(top * (recipes - top) / (2 * risk))
    return luck if math.isinf(freedom) else freedom * math.expm1(luck / freedom)
