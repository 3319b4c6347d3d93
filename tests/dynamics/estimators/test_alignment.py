"""Norms, cosines and ratios, compared with torch on the flat vector."""

import math

import pytest
import torch

from llama_c4.dynamics.estimators.tensor_statistics import cosine, ratio, sum_by_block, tensor_dots
from llama_c4.dynamics.flat_params import FlatLayout, by_layer

LAYOUT = FlatLayout.from_shapes(
    {"embedding.weight": (5, 2), "layers.0.a": (3, 2), "layers.0.b": (2,), "layers.1.a": (3, 2)}
)


def vector(seed: int) -> torch.Tensor:
    return torch.randn(LAYOUT.size, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def test_cosine_and_ratio_match_flat_vector() -> None:
    a, b = vector(0), vector(1)
    ab, aa, bb = (sum(tensor_dots(LAYOUT, x, y).values()) for x, y in ((a, b), (a, a), (b, b)))
    assert cosine(ab, aa, bb) == pytest.approx(float(torch.nn.functional.cosine_similarity(a, b, dim=0)), rel=1e-12)
    assert ratio(aa, bb) == pytest.approx(float(a.norm() / b.norm()), rel=1e-12)


def test_block_sums_its_tensors() -> None:
    a = vector(0)
    blocks = sum_by_block(tensor_dots(LAYOUT, a, a), by_layer(LAYOUT))
    assert list(blocks) == ["embedding", "layers.0", "layers.1"]
    assert blocks["layers.0"] == pytest.approx(float(a[10:18] @ a[10:18]), rel=1e-12)


def test_cosine_of_zero_vector_is_nan() -> None:
    assert math.isnan(cosine(0.0, 0.0, 4.0)) and math.isnan(ratio(1.0, 0.0))
    assert ratio(0.0, 4.0) == 0.0


def test_cosine_of_tiny_vectors_does_not_underflow() -> None:
    assert cosine(1e-300, 1e-300, 1e-300) == pytest.approx(1.0)
