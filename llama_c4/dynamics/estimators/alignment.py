"""Norms, cosines and ratios of weights, gradients and updates, from inner products of single tensors.

cos(a, b) = <a, b> / (|a| |b|) and ratio(a, b) = |a| / |b|. Inner products add up over tensors, so those of a block or
of the whole model are sums of the same numbers. Where a norm is zero there is no direction: the cosine is NaN, never 0.

A cosine of two gradients of mini-batches has a noise floor: its mean is 1 / (1 + B_simple / B) for equal true gradients
and batches of B targets (see `gradient_noise`). One of two gradients over a whole set has none.

Letters: D parameters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, Partition, block_dots, by_tensor


def tensor_dots(layout: FlatLayout, a: Tensor, b: Tensor) -> dict[str, float]:
    """Tensor → <a, b> over it, of two vectors [D]."""
    return block_dots(layout, by_tensor(layout), a, b)


def summed(dots: Mapping[str, float], partition: Partition) -> dict[str, float]:
    """Block → sum of the inner products of its tensors."""
    return {block: math.fsum(dots[name] for name in names) for block, names in partition.items()}


def cosine(ab: float, aa: float, bb: float) -> float:
    """<a, b> / sqrt(<a, a> <b, b>); NaN where a or b is zero."""
    # Roots first: the product of two small squares would be zero.
    norms = math.sqrt(aa) * math.sqrt(bb)
    return ab / norms if norms else math.nan


def ratio(aa: float, bb: float) -> float:
    """sqrt(<a, a> / <b, b>); NaN where b is zero."""
    return math.sqrt(aa) / math.sqrt(bb) if bb else math.nan
