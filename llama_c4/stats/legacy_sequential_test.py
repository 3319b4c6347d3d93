"""The unpaired rule of trial histories that were stored without seeds. New histories use `sequential`.

A change is judged by g_n, the mean loss of the baseline minus that of its own first n runs, after 1, 2 and 4 runs: it
goes on where g_1 > 0.86 s and g_2 > 1.14 s, and is kept where g_4 > a s, with s the noise of a run. All changes are
compared with the same few runs of the baseline and with the same estimate of the noise, so luck in these is shared by
all. `a` allows for it: among 100 changes without effect none is kept, in 95% of all streams.

Here the noise is 1, and the baseline's mean has the luck b.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from statistics import fmean
from typing import ClassVar, Literal

import numpy as np

from llama_c4.stats.distributions import errors_of_scale, root
from llama_c4.stats.seed_variance import Noise

CHANGES = 100
RISK = 0.05
"""Chance that of so many changes without effect one or more are kept."""
FIRST, SECOND = 0.86, 1.14
MOST_RUNS = 4
_GRID = np.linspace(-9, 9, 18_001)
_ABOVE = np.array([math.erfc(z / math.sqrt(2)) / 2 for z in _GRID])
_FAR = 6 * math.sqrt(2)
_SCALES = 30
_LUCK, _LUCK_SHARES = np.polynomial.hermite_e.hermegauss(20)
_PLACES, _PLACE_SHARES = np.polynomial.legendre.leggauss(16)

Verdict = Literal["keep", "again", "drop"]


@dataclass(frozen=True)
class Judgement:
    """
    Attributes:
        runs: With so many runs of the change; 0 before the first look.
        gain: The baseline's mean loss minus theirs, nats per target.
        needed: The gain must exceed it.
        missing: Runs that the next look needs beyond those there are.
    """

    verdict: Verdict
    runs: int = 0
    gain: float = 0.0
    needed: float = 0.0
    missing: int = 0


@dataclass(frozen=True)
class Rule:
    """How changes are judged against one baseline.

    Attributes:
        mean: Loss of the baseline, the mean over its runs, nats per target.
        runs: How many there are.
        noise: Standard deviation over the seeds of a recipe.
        freedom: Degrees of freedom of the noise.
        factor: `a`.
        most_runs: What a change gets at most, a multiple of 4. A run above then stands for the mean of a quarter.
    """

    mean: float
    runs: int
    noise: float
    freedom: float
    factor: float
    most_runs: int = MOST_RUNS
    confirm: ClassVar[int] = 0

    @classmethod
    def plan(cls, mean: float, runs: int, noise: Noise, *, most_runs: int, changes: int, risk: float) -> Rule:
        """Choose the factor that limits the probability of any false positive in `changes` to `risk`."""
        factor = factor_for(runs / (most_runs // 4), noise.spread_freedom, changes, risk)
        return cls(mean, runs, noise.spread, noise.spread_freedom, factor, most_runs)

    def judge(self, losses: Sequence[float]) -> Judgement:
        """Judge a change by its runs, in the order in which they count."""
        quarter, last = self.most_runs // 4, Judgement("again")
        unit = self.noise / math.sqrt(quarter)
        for quarters, step in ((1, FIRST), (2, SECOND), (4, self.factor)):
            runs = quarter * quarters
            if len(losses) < runs:
                return Judgement("again", last.runs, last.gain, last.needed, runs - len(losses))
            gain, needed = self.mean - fmean(losses[:runs]), step * unit
            last = Judgement("keep" if gain > needed else "drop", runs, gain, needed)
            if last.verdict == "drop":
                break
        return last

    def spent(self, changes: int) -> float:
        """Chance that one or more of some changes without effect are kept."""
        return false_keep(self.factor, self.runs / (self.most_runs // 4), self.freedom, changes)

    @property
    def mostly_missed(self) -> float:
        """Smaller true gains are dropped more often than kept, nats per target."""
        quarter = self.most_runs // 4
        return _even(self.factor, self.runs / quarter, self.freedom) * self.noise / math.sqrt(quarter)


def false_keep(factor: float, runs: float, freedom: float, changes: int = CHANGES) -> float:
    """Chance that one or more of some changes without effect are kept, against a baseline of some runs."""
    scales, shares = errors_of_scale(freedom, points=_SCALES)
    kept = _kept(factor, _LUCK / math.sqrt(runs), scales)
    return float(_LUCK_SHARES @ (1 - (1 - kept) ** changes) @ shares / _LUCK_SHARES.sum())


@cache
def factor_for(runs: float, freedom: float, changes: int = CHANGES, risk: float = RISK) -> float:
    """The least `a` with which `false_keep` is at most `risk`."""

    def is_safe(logarithm: float) -> float:
        return risk - false_keep(math.exp(logarithm), runs, freedom, changes)

    return math.exp(root(is_safe, math.log(SECOND), math.log(1e6))) * (1 + 1e-9)


def chance_to_keep(factor: float, runs: float, freedom: float, gain: float) -> float:
    """Chance that a change is kept whose true gain is so many times the noise."""
    scales, shares = errors_of_scale(freedom, points=_SCALES)
    kept = _kept(factor, _LUCK / math.sqrt(runs) + gain, scales)
    return float(_LUCK_SHARES @ kept @ shares / _LUCK_SHARES.sum())


@cache
def _even(factor: float, runs: float, freedom: float) -> float:
    """The gain, over the noise, that is kept in half of all cases."""
    return root(lambda gain: chance_to_keep(factor, runs, freedom, gain) - 0.5, 0.0, 4 * factor + 4)


def _kept(factor: float, luck: np.ndarray, scales: np.ndarray) -> np.ndarray:
    """Chance that a change is kept, for each luck [L] of the baseline and each estimate [S] of the noise: [L, S].

    It is integrated over the sum x of the change's first two runs, both taken as gains: given x, the first is normal
    around x/2 with variance 1/2, and the sum of the last two has variance 2.
    """
    b, s = luck[:, None, None], scales[None, :, None]
    low = np.clip(2 * (SECOND * s - b), -_FAR, _FAR)
    width = _FAR - low
    x = low + width * (_PLACES + 1) / 2
    density = np.exp(-(x**2) / 4) / math.sqrt(4 * math.pi)
    passes_first = _above(math.sqrt(2) * (FIRST * s - b - x / 2))
    passes_last = _above((4 * (factor * s - b) - x) / math.sqrt(2))
    return (density * passes_first * passes_last) @ _PLACE_SHARES * width[..., 0] / 2


def _above(z: np.ndarray) -> np.ndarray:
    """P(Z > z)."""
    return np.interp(z, _GRID, _ABOVE)
