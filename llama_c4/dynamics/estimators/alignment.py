"""Norms, cosine similarities and norm ratios of weights, gradients and updates, from per-tensor inner products.

cos(a, b) = <a, b> / (|a| |b|) and ratio(a, b) = |a| / |b|. Inner products are additive over tensors, so the per-tensor
values also give the values of a parameter block (such as a layer) or the whole model. The cosine of a zero vector is
NaN, never 0.

Gradient noise biases the cosine of two mini-batch gradients: for equal true gradients and batches of B tokens, the
expected cosine is 1 / (1 + B_simple / B), where B_simple is the gradient noise scale (see `gradient_noise`). Full-batch
gradients have no such bias.

Notation: D = number of parameters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, Partition, block_dots, by_tensor


def tensor_dots(layout: FlatLayout, a: Tensor, b: Tensor) -> dict[str, float]:
    """Compute <a, b> for each tensor of two flat vectors [D]."""
    return block_dots(layout, by_tensor(layout), a, b)


def sum_by_block(dots: Mapping[str, float], partition: Partition) -> dict[str, float]:
    """Sum per-tensor inner products over each block of a partition."""
    return {block: math.fsum(dots[name] for name in names) for block, names in partition.items()}


def cosine(ab: float, aa: float, bb: float) -> float:
    """Compute <a, b> / sqrt(<a, a> <b, b>), or NaN if a or b is zero."""
    # Take the roots first: the product of two small squared norms could underflow.
    norms = math.sqrt(aa) * math.sqrt(bb)
    return ab / norms if norms else math.nan


def ratio(aa: float, bb: float) -> float:
    """Compute sqrt(<a, a> / <b, b>), or NaN if b is zero."""
    return math.sqrt(aa) / math.sqrt(bb) if bb else math.nan
