"""Gradient noise scale, and the fraction of micro-batch gradients that are anti-aligned with an earlier gradient.

Let g_i be the gradient of the mean loss over the w_i tokens of micro-batch i, G = Σ w_i g_i / w the mean over all w
tokens, and Σ the covariance of a single token's gradient, so that Cov(g_i) = Σ / w_i. Then

    trace = 1/(n-1) Σ_i w_i |g_i - G|²       is an unbiased estimate of tr Σ,
    |G|² - trace/w                           is an unbiased estimate of |E g|², and
    B_simple = trace / (|G|² - trace/w)      is the simple noise scale, in tokens

(McCandlish et al. 2018, arXiv 1812.06162).

Micro-batches may differ in size. The estimator avoids two common biases. Using the plain |G|² as the denominator would
give B·B_simple / (B + B_simple), which never exceeds the measured batch size B. A mean of ratios is also biased, so
`NoiseAverage` takes the ratio of means. Numerator and denominator are additive over tensors, so a noise scale can be
computed per layer.

Tokens within a sequence are correlated, so the trace depends on how micro-batches are composed. Measure it with the
same micro-batches as the training run of interest.

Notation: n = number of micro-batches, w = total number of targets.
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np


@dataclass(frozen=True)
class NoiseScale:
    """Numerator and denominator of the gradient noise scale, kept separate so that each can be averaged.

    Attributes:
        trace: Unbiased estimate of tr Σ.
        squared_gradient: |G|² - trace/w, an unbiased estimate of the true gradient's squared norm. May be negative.
        trace_error: Standard error of `trace`. It is an overestimate, because part of the variation between the summed
            terms cancels in their sum.
    """

    trace: float
    squared_gradient: float
    trace_error: float

    @property
    def b_simple(self) -> float:
        """B_simple in tokens; NaN if noise dominates and the squared-gradient estimate is not positive."""
        return self.trace / self.squared_gradient if self.squared_gradient > 0 else math.nan

    @property
    def b_simple_error(self) -> float:
        """Standard error of `b_simple` due to `trace`. If G is a full-batch gradient, there is no other error."""
        return self.trace_error / self.squared_gradient if self.squared_gradient > 0 else math.nan


def noise_scale(squared_norms: np.ndarray, num_targets: np.ndarray, squared_mean: float) -> NoiseScale:
    """Estimate the gradient noise scale of one update.

    Σ w_i |g_i - G|² = Σ w_i (|g_i|² - |G|²), so one pass over the micro-batches is enough.

    Args:
        squared_norms: |g_i|², [n] float64.
        num_targets: Number of tokens w_i in each micro-batch, [n].
        squared_mean: |G|².

    Raises:
        ValueError: There are fewer than two micro-batches, so the variance is undefined.
    """
    num_micro_batches = len(squared_norms)
    if num_micro_batches < 2:
        raise ValueError(f"the gradient noise scale needs at least two micro-batches, got {num_micro_batches}")

    weights = num_targets.astype(np.float64)
    terms = weights * (squared_norms - squared_mean)
    trace = float(terms.sum()) / (num_micro_batches - 1)
    return NoiseScale(
        trace=trace,
        squared_gradient=squared_mean - trace / float(weights.sum()),
        trace_error=float(terms.std(ddof=1)) * math.sqrt(num_micro_batches) / (num_micro_batches - 1),
    )


class NoiseAverage:
    """Exponential moving averages (EMAs) of the noise scale's numerator and denominator. Saved in checkpoints.

    Args:
        decay: EMA decay per measurement.
    """

    def __init__(self, decay: float) -> None:
        self._decay = decay
        # s is the trace and g the squared gradient norm. Their products give the standard error.
        self._means = dict.fromkeys(("s", "g", "ss", "sg", "gg", "negative"), 0.0)
        self._weight = self._squared_weight = 0.0  # sums of the weights and of their squares

    def add(self, scale: NoiseScale) -> None:
        """Update the averages with the noise scale of one update."""
        s, g = scale.trace, scale.squared_gradient
        decay = self._decay
        new_weight = 1 - decay
        values = {"s": s, "g": g, "ss": s * s, "sg": s * g, "gg": g * g, "negative": float(g <= 0)}
        self._means = {name: decay * mean + new_weight * values[name] for name, mean in self._means.items()}
        self._weight = decay * self._weight + new_weight
        self._squared_weight = decay**2 * self._squared_weight + new_weight**2

    @property
    def b_simple(self) -> float:
        """Mean trace / mean squared gradient, in tokens; NaN without data or if the denominator is not positive."""
        return self._means["s"] / self._means["g"] if self._means["g"] > 0 else math.nan

    @property
    def error(self) -> float:
        """Standard error of `b_simple`, estimated from the variation across updates; NaN with fewer than two updates.

        The variance is Σ weight² · mean (trace - b_simple · squared_gradient)² / (mean squared_gradient)², with a
        small-sample bias correction.
        """
        inverse_sample_size = self._squared_weight / self._weight**2 if self._weight else 1.0
        b = self.b_simple
        if inverse_sample_size >= 1.0 or math.isnan(b):
            return math.nan

        means = {name: mean / self._weight for name, mean in self._means.items()}
        mean_squared_residual = means["ss"] - 2 * b * means["sg"] + b * b * means["gg"]
        variance = max(0.0, mean_squared_residual) / (1 - inverse_sample_size)
        return math.sqrt(variance * inverse_sample_size) / means["g"]

    @property
    def negative_share(self) -> float:
        """Fraction of updates whose squared-gradient estimate is not positive; NaN before the first update."""
        return self._means["negative"] / self._weight if self._weight else math.nan

    def state_dict(self) -> dict[str, Any]:
        return {"means": dict(self._means), "weight": self._weight, "squared_weight": self._squared_weight}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the averages from `state_dict`."""
        self._means = dict(state["means"])
        self._weight = state["weight"]
        self._squared_weight = state["squared_weight"]


@dataclass(frozen=True)
class AntiAlignment:
    """Statistics of the micro-batch gradients' alignment with an earlier gradient.

    Attributes:
        share: Fraction of micro-batches with <g_i, earlier> < 0.
        zeros: Fraction with <g_i, earlier> = 0, which `share` excludes.
        expected: Expected `share` if <g_i, earlier> is Gaussian: the normal CDF at -<G, earlier> / deviation.
        deviation: Standard deviation of <g_i, earlier> over the micro-batches.
    """

    share: float
    zeros: float
    expected: float
    deviation: float


def measure_anti_alignment(alignments: np.ndarray, mean_alignment: float) -> AntiAlignment:
    """Compute the fraction of micro-batch gradients that point against an earlier gradient.

    Args:
        alignments: <g_i, earlier>, [n] with n ≥ 2.
        mean_alignment: <G, earlier>.
    """
    std = float(alignments.std(ddof=1))
    expected = math.nan
    if std > 0:
        expected = math.erfc(mean_alignment / std / math.sqrt(2)) / 2
    return AntiAlignment(
        share=float((alignments < 0).mean()),
        zeros=float((alignments == 0).mean()),
        expected=expected,
        deviation=std,
    )
