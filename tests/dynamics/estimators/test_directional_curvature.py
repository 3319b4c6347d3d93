"""Curvature along directions against quadratic forms of the dense Hessian."""

import math

import pytest
import torch

from llama_c4.dynamics.estimators.directional_curvature import curvature_along, curvature_by_block
from llama_c4.dynamics.flat_params import FlatLayout, by_layer
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import random_direction
from llama_c4.dynamics.objective import Objective, SplitHalf
from tests.dynamics.cases import Dense, dense_hessian, ragged_set, trained_llama


def test_curvature_matches_dense_hessian() -> None:
    objective, matrix = Objective(trained_llama(), ragged_set()), dense_hessian()
    u = objective.gradient()
    result = curvature_along(DoubleBackward(objective), u)
    assert result.quadratic == pytest.approx(float(u @ matrix @ u), rel=1e-10)
    assert result.normalised == pytest.approx(float(u @ matrix @ u / (u @ u)), rel=1e-10)
    assert result.product_norm == pytest.approx(float((matrix @ u).norm()), rel=1e-10)
    assert result.cosine == pytest.approx(float(u @ matrix @ u / (u.norm() * (matrix @ u).norm())), rel=1e-10)


def test_an_eigenvector_has_cosine_one() -> None:
    values, vectors = torch.linalg.eigh(dense_hessian())
    assert curvature_along(Dense(dense_hessian()), vectors[:, 0]).cosine == pytest.approx(-1, rel=1e-12)
    assert curvature_along(Dense(dense_hessian()), 3 * vectors[:, -1]).normalised == pytest.approx(float(values[-1]))


def test_block_and_cross_terms_sum_to_total() -> None:
    objective, matrix = Objective(trained_llama(), ragged_set()), dense_hessian()
    layout, u = objective.layout, random_direction(objective, 0)
    result = curvature_by_block(DoubleBackward(objective), layout, by_layer(layout), u)
    parts = {block: layout.masked(u, names) for block, names in by_layer(layout).items()}
    assert result.whole.quadratic == pytest.approx(float(u @ matrix @ u), rel=1e-10)
    for block, part in parts.items():
        assert result.within[block] == pytest.approx(float(part @ matrix @ part), rel=1e-10)
    crossed = sum(float(a @ matrix @ b) for x, a in parts.items() for y, b in parts.items() if x != y)
    assert result.cross_share == pytest.approx(crossed / float(u @ matrix @ u), rel=1e-9)


def test_incomplete_partition_is_rejected() -> None:
    layout = FlatLayout.from_shapes({"a": (1,), "b": (2,)})
    with pytest.raises(ValueError, match="every tensor"):
        curvature_by_block(Dense(torch.eye(3)), layout, {"a": ("a",)}, torch.ones(3))


def test_zero_direction_gives_nan() -> None:
    result = curvature_along(Dense(torch.eye(2)), torch.zeros(2))
    assert math.isnan(result.normalised) and math.isnan(result.cosine)


def test_curvature_has_split_half_error() -> None:
    model = trained_llama()
    u = random_direction(Objective(model, ragged_set()), 0)
    probe_sets = ragged_set(), *ragged_set().halves()
    result = SplitHalf(*(curvature_along(DoubleBackward(Objective(model, s)), u).quadratic for s in probe_sets))
    assert result.value == pytest.approx(float(u @ dense_hessian() @ u), rel=1e-10)
    counts = [half.num_targets for half in ragged_set().halves()]
    assert (counts[0] * result.even + counts[1] * result.odd) / sum(counts) == pytest.approx(result.value, rel=1e-10)
    assert result.error == abs(result.even - result.odd) / 2 > 0
