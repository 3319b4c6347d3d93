"""Diagonal blocks, scaling and noise of linear operators."""

import math

import pytest
import torch

from llama_c4.dynamics.flat_params import FlatLayout, by_layer
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import (
    DiagonalBlock,
    ScaledOperator,
    operator_noise,
    random_direction,
    random_signs,
)
from llama_c4.dynamics.objective import Objective
from tests.dynamics.cases import Dense, dense_hessian, ragged_set, relative_error, trained_llama


def test_block_matches_dense_hessian() -> None:
    objective = Objective(trained_llama(), ragged_set())
    names = by_layer(objective.layout)["layers.0"]
    inside = objective.layout.masked(torch.ones(objective.size, dtype=torch.float64), names).bool()
    operator = DiagonalBlock(DoubleBackward(objective), objective.layout, list(reversed(names)))
    vector = random_direction(operator, 0)
    expected = dense_hessian()[inside][:, inside] @ vector
    assert operator.size == int(inside.sum())
    assert relative_error(operator(vector), expected) < 1e-10
    assert torch.equal(operator.embed(vector)[inside], vector)
    assert not operator.embed(vector)[~inside].any()


@pytest.mark.slow
def test_block_eigenvalues_interlace() -> None:
    layout, matrix = FlatLayout.from_model(trained_llama()), dense_hessian()
    for names in by_layer(layout).values():
        inside = layout.masked(torch.ones(layout.size, dtype=torch.float64), names).bool()
        block = torch.linalg.eigvalsh(matrix[inside][:, inside])
        whole = torch.linalg.eigvalsh(matrix)
        assert whole[0] - 1e-12 <= block[0] <= block[-1] <= whole[-1] + 1e-12


def test_scaled_operator_matches_scaled_matrix() -> None:
    objective = Objective(trained_llama(), ragged_set())
    vector = random_direction(objective, 0)
    scale = random_direction(objective, 1).abs()
    scale[:5] = 0
    operator = ScaledOperator(DoubleBackward(objective), scale)
    expected = torch.diag(scale) @ dense_hessian() @ torch.diag(scale) @ vector
    assert relative_error(operator(vector), expected) < 1e-10


def test_operators_do_not_modify_their_input() -> None:
    layout = FlatLayout.from_shapes({"a": (2,), "b": (1,)})
    for operator in (
        DiagonalBlock(Dense(torch.eye(3)), layout, ["a", "b"]),
        ScaledOperator(Dense(torch.eye(3)), torch.full((3,), 2.0)),
    ):
        vector = torch.ones(3)
        operator(vector)
        assert torch.equal(vector, torch.ones(3))


def test_operator_noise_measures_asymmetry() -> None:
    matrix = torch.randn(20, 20, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    assert operator_noise(Dense(matrix + matrix.T)).asymmetry < 1e-15
    operator = Dense(matrix)
    u, v = (random_direction(operator, 0, index) for index in range(2))
    expected = float(abs(u @ matrix @ v - v @ matrix @ u) / (u.norm() * (matrix @ v).norm()))
    assert operator_noise(operator).asymmetry == pytest.approx(expected, rel=1e-12)
    assert math.isnan(operator_noise(Dense(torch.zeros(3, 3))).asymmetry)


def test_random_vectors_depend_only_on_seed_and_index() -> None:
    wide, narrow = Dense(torch.eye(1000, dtype=torch.float64)), Dense(torch.eye(1000))
    for draw in (random_direction, random_signs):
        assert torch.equal(draw(wide, 1, 2).float(), draw(narrow, 1, 2))
        assert not torch.equal(draw(wide, 1, 2), draw(wide, 1, 3))
        assert not torch.equal(draw(wide, 1, 2), draw(wide, 2, 2))
    assert set(random_signs(wide, 0).tolist()) == {-1.0, 1.0}
