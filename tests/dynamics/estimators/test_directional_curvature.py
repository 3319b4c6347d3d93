"""Curvature along directions against quadratic forms of the dense Hessian."""

from __future__ import annotations

import math

import pytest
import torch

from llama_c4.dynamics.estimators.directional_curvature import curvature_along, curvature_by_block
from llama_c4.dynamics.flat_params import FlatLayout, by_layer
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import random_direction
from llama_c4.dynamics.objective import Objective, split_half
from tests.dynamics.cases import Dense, dense_hessian, ragged_set, trained_llama


def test_quadratic_forms_are_those_of_the_dense_hessian() -> None:
    objective, matrix = Objective(trained_llama(), ragged_set()), dense_hessian()
    u = objective.gradient()
    found = curvature_along(DoubleBackward(objective), u)
    assert found.quadratic == pytest.approx(float(u @ matrix @ u), rel=1e-10)
    assert found.normalised == pytest.approx(float(u @ matrix @ u / (u @ u)), rel=1e-10)
    assert found.product_norm == pytest.approx(float((matrix @ u).norm()), rel=1e-10)
    assert found.cosine == pytest.approx(float(u @ matrix @ u / (u.norm() * (matrix @ u).norm())), rel=1e-10)


def test_an_eigenvector_has_cosine_one() -> None:
    values, vectors = torch.linalg.eigh(dense_hessian())
    assert curvature_along(Dense(dense_hessian()), vectors[:, 0]).cosine == pytest.approx(-1, rel=1e-12)
    assert curvature_along(Dense(dense_hessian()), 3 * vectors[:, -1]).normalised == pytest.approx(float(values[-1]))


def test_parts_of_blocks_and_the_rest_between_them_make_the_whole() -> None:
    objective, matrix = Objective(trained_llama(), ragged_set()), dense_hessian()
    layout, u = objective.layout, random_direction(objective, 0)
    found = curvature_by_block(DoubleBackward(objective), layout, by_layer(layout), u)
    parts = {block: layout.masked(u, names) for block, names in by_layer(layout).items()}
    assert found.whole.quadratic == pytest.approx(float(u @ matrix @ u), rel=1e-10)
    for block, part in parts.items():
        assert found.within[block] == pytest.approx(float(part @ matrix @ part), rel=1e-10)
    crossed = sum(float(a @ matrix @ b) for x, a in parts.items() for y, b in parts.items() if x != y)
    assert found.cross_share == pytest.approx(crossed / float(u @ matrix @ u), rel=1e-9)


def test_blocks_that_leave_a_tensor_out_are_refused() -> None:
    layout = FlatLayout.of({"a": (1,), "b": (2,)})
    with pytest.raises(ValueError, match="every tensor once"):
        curvature_by_block(Dense(torch.eye(3)), layout, {"a": ("a",)}, torch.ones(3))


def test_a_zero_direction_has_no_curvature_of_its_own() -> None:
    found = curvature_along(Dense(torch.eye(2)), torch.zeros(2))
    assert math.isnan(found.normalised) and math.isnan(found.cosine)


def test_any_probed_number_has_a_split_half_error() -> None:
    model = trained_llama()
    u = random_direction(Objective(model, ragged_set()), 0)
    found = split_half(lambda s: curvature_along(DoubleBackward(Objective(model, s)), u).quadratic, ragged_set())
    assert found.value == pytest.approx(float(u @ dense_hessian() @ u), rel=1e-10)
    counts = [half.num_targets for half in ragged_set().halves()]
    assert (counts[0] * found.even + counts[1] * found.odd) / sum(counts) == pytest.approx(found.value, rel=1e-10)
    assert found.error == abs(found.even - found.odd) / 2 > 0
