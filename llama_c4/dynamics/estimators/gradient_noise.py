"""Gradient noise scale from the gradients of micro-batches, and how many of these point against an earlier gradient.

Let g_i be the gradient of the mean loss over the w_i targets of micro-batch i, G = Σ w_i g_i / w the mean over all w
targets, and Σ the covariance of a single target's gradient, so that Cov(g_i) = Σ / w_i. Then

    trace = 1/(n-1) Σ_i w_i |g_i - G|²       has the mean tr Σ,
    |G|² - trace/w                           has the mean |E g|², and
    B_simple = trace / (|G|² - trace/w)      is the simple noise scale, in targets

(McCandlish et al. 2018, arXiv 1812.06162).

Micro-batches may be ragged. Two ways to go wrong are left out: the plain |G|² in place of the unbiased one, which gives
B·B_simple / (B + B_simple) and can never exceed the batch B that is measured; and the mean of ratios, which
`NoiseAverage` replaces by the ratio of means. Both add up over tensors, so a block has a noise scale of its own.

The targets of one sequence are correlated, so the trace depends on what a micro-batch is made of: measure with the
micro-batches of the training that the number is for.

Letters: n micro-batches, w targets of all of them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np


@dataclass(frozen=True)
class NoiseScale:
    """Numerator and denominator of a noise scale; the two are averaged apart.

    Attributes:
        trace: An unbiased estimate of tr Σ.
        squared_gradient: |G|² - trace/w, an unbiased estimate of the true gradient's squared norm; may be negative.
        trace_error: Standard error of `trace`, on the safe side: it is that of terms whose variance is larger by a part
            which cancels in their sum.
    """

    trace: float
    squared_gradient: float
    trace_error: float

    @property
    def b_simple(self) -> float:
        """B_simple in targets; NaN where the noise hides the gradient."""
        return self.trace / self.squared_gradient if self.squared_gradient > 0 else math.nan

    @property
    def b_simple_error(self) -> float:
        """The part of its standard error that comes from `trace`, which is all where G is over a whole fixed set."""
        return self.trace_error / self.squared_gradient if self.squared_gradient > 0 else math.nan


def noise_scale(squared_norms: np.ndarray, num_targets: np.ndarray, squared_mean: float) -> NoiseScale:
    """The noise scale of one update.

    Σ w_i |g_i - G|² = Σ w_i (|g_i|² - |G|²), so one pass over the micro-batches is enough.

    Args:
        squared_norms: |g_i|², [n] float64.
        num_targets: w_i, [n].
        squared_mean: |G|².
    Raises:
        ValueError: fewer than two micro-batches, which have no variance.
    """
    count, weights = len(squared_norms), num_targets.astype(np.float64)
    if count < 2:
        raise ValueError(f"a noise scale needs two micro-batches or more, found {count}")
    terms = weights * (squared_norms - squared_mean)
    trace = float(terms.sum()) / (count - 1)
    return NoiseScale(
        trace=trace,
        squared_gradient=squared_mean - trace / float(weights.sum()),
        trace_error=float(terms.std(ddof=1)) * math.sqrt(count) / (count - 1),
    )


class NoiseAverage:
    """Moving averages of numerator and denominator, divided afterwards; a checkpoint part.

    Args:
        decay: Part of the averages that a measurement keeps.
    """

    def __init__(self, decay: float) -> None:
        self._decay = decay
        self._means = dict.fromkeys(("s", "g", "ss", "sg", "gg", "negative"), 0.0)
        self._weight = self._squared_weight = 0.0  # sums of the weights and of their squares

    def add(self, found: NoiseScale) -> None:
        """Take the noise scale of an update."""
        s, g, keep, new = found.trace, found.squared_gradient, self._decay, 1 - self._decay
        values = {"s": s, "g": g, "ss": s * s, "sg": s * g, "gg": g * g, "negative": float(g <= 0)}
        self._means = {name: keep * mean + new * values[name] for name, mean in self._means.items()}
        self._weight = keep * self._weight + new
        self._squared_weight = keep**2 * self._squared_weight + new**2

    @property
    def b_simple(self) -> float:
        """Mean trace / mean squared gradient, in targets; NaN where the latter is not positive, or there is none."""
        return self._means["s"] / self._means["g"] if self._means["g"] > 0 else math.nan

    @property
    def error(self) -> float:
        """Standard error of `b_simple` from the scatter of the updates; NaN before there are two.

        Its variance is Σ weight² · mean (trace - b_simple · squared_gradient)² / (mean squared_gradient)², without bias
        for few updates.
        """
        share = self._squared_weight / self._weight**2 if self._weight else 1.0
        if share >= 1.0 or math.isnan(b := self.b_simple):
            return math.nan
        m = {name: mean / self._weight for name, mean in self._means.items()}
        scatter = max(0.0, m["ss"] - 2 * b * m["sg"] + b * b * m["gg"]) / (1 - share)
        return math.sqrt(scatter * share) / m["g"]

    @property
    def negative_share(self) -> float:
        """Share of the updates whose unbiased squared gradient is not positive; NaN before the first."""
        return self._means["negative"] / self._weight if self._weight else math.nan

    def state_dict(self) -> dict[str, Any]:
        return {"means": dict(self._means), "weight": self._weight, "squared_weight": self._squared_weight}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over what `state_dict` gave."""
        self._means = dict(state["means"])
        self._weight, self._squared_weight = state["weight"], state["squared_weight"]


@dataclass(frozen=True)
class AntiAligned:
    """Micro-batches whose gradient points against an earlier one.

    Attributes:
        share: Part of them with <g_i, earlier> < 0.
        zeros: Part of them with <g_i, earlier> = 0, not counted in `share`.
        expected: What normally distributed <g_i, earlier> would give, Φ(-<G, earlier> / deviation).
        deviation: Standard deviation of <g_i, earlier> over the micro-batches.
    """

    share: float
    zeros: float
    expected: float
    deviation: float


def anti_aligned(alignments: np.ndarray, mean_alignment: float) -> AntiAligned:
    """Count the micro-batches that point against an earlier gradient.

    Args:
        alignments: <g_i, earlier>, [n] with n ≥ 2.
        mean_alignment: <G, earlier>.
    """
    deviation = float(alignments.std(ddof=1))
    expected = math.nan
    if deviation > 0:
        expected = math.erfc(mean_alignment / deviation / math.sqrt(2)) / 2
    return AntiAligned(
        share=float((alignments < 0).mean()),
        zeros=float((alignments == 0).mean()),
        expected=expected,
        deviation=deviation,
    )
