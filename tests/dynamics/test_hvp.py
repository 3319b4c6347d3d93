"""Exact HVPs, compared with the dense Hessian of a tiny Llama and with closed forms."""

import pytest
import torch
from torch import Tensor, nn

from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import random_direction
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from tests.dynamics.cases import Quadratic, dense_hessian, ragged_set, relative_error, to_dense, trained_llama
from tests.tiers import slow_after_first_case

EXACT = [DoubleBackward]


@slow_after_first_case
@pytest.mark.parametrize("form", EXACT)
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-10), (torch.float32, 2e-6)])
def test_products_match_dense_hessian(form: type, dtype: torch.dtype, tolerance: float) -> None:
    operator = form(Objective(trained_llama(dtype), ragged_set()))
    vectors = [random_direction(operator, 0, index) for index in range(2)]
    for product, vector in zip(map(operator, vectors), vectors, strict=True):
        assert product.dtype == dtype
        assert relative_error(product, dense_hessian() @ vector.double()) < tolerance


def test_products_match_dense_hessian_with_activation_checkpointing() -> None:
    model = trained_llama()
    model.recompute = True
    with twice_differentiable(model):
        operator = DoubleBackward(Objective(model, ragged_set()))
        vector = random_direction(operator, 0)
        assert model.can_use_fast_path()
        product = operator(vector)
    assert relative_error(product, dense_hessian() @ vector) < 1e-10


@pytest.mark.slow
def test_cached_graphs_give_bit_identical_products() -> None:
    operator = DoubleBackward(Objective(trained_llama(), ragged_set()))
    vectors = [random_direction(operator, 0, index) for index in range(3)]
    expected = [operator(vector) for vector in vectors]
    with operator.graphs_kept():
        kept = [operator(vector) for vector in vectors]
    assert all(map(torch.equal, kept, expected, strict=True))


def test_cached_graphs_reject_modified_weights() -> None:
    objective = Objective(trained_llama(), ragged_set())
    operator = DoubleBackward(objective)
    with operator.graphs_kept(), pytest.raises(RuntimeError, match="modified by an inplace operation"):
        with torch.no_grad():
            for p in objective.parameters:
                p.mul_(1.1)
        operator(random_direction(operator, 0))


@pytest.mark.parametrize("form", EXACT)
def test_the_hessian_of_a_quadratic_is_its_matrix(form: type) -> None:
    matrix = torch.tensor([[2.0, 1.0, 0.0], [1.0, -3.0, 0.5], [0.0, 0.5, 1.0]], dtype=torch.float64)
    operator = form(Objective(Quadratic(matrix), ragged_set()))
    torch.testing.assert_close(to_dense(operator, 3), matrix, rtol=1e-14, atol=1e-15)


class _LinearNetwork(nn.Module):
    """L = (a b - 1)² / 2 for each target: a linear network of two weights."""

    def __init__(self, a: float, b: float) -> None:
        super().__init__()
        self.a, self.b, self.unused = (nn.Parameter(torch.tensor([x], dtype=torch.float64)) for x in (a, b, 7.0))

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        return ((self.a * self.b - 1).square() / 2 + 3 * self.unused).sum() * (targets != -100).sum()


@pytest.mark.parametrize("form", EXACT)
def test_a_loss_without_curvature_has_a_zero_hessian(form: type) -> None:
    class Linear(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.a = nn.Parameter(torch.ones(2, dtype=torch.float64))

        def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
            return 3 * self.a.sum()

    assert not to_dense(form(Objective(Linear(), ragged_set())), 2).any()


@pytest.mark.parametrize("form", EXACT)
def test_linear_network_hessian_matches_closed_form(form: type) -> None:
    """The Hessian is [[b², 2ab - 1], [2ab - 1, a²]], with zeros for a weight in which the loss is linear."""
    a, b = 0.75, -0.5
    expected = torch.tensor([[b * b, 2 * a * b - 1, 0], [2 * a * b - 1, a * a, 0], [0, 0, 0]], dtype=torch.float64)
    operator = form(Objective(_LinearNetwork(a, b), ragged_set()))
    torch.testing.assert_close(to_dense(operator, 3), expected, rtol=1e-14, atol=1e-15)


@pytest.mark.parametrize("form", EXACT)
def test_products_leave_gradients_and_rng_unchanged(form: type) -> None:
    objective = Objective(trained_llama(), ragged_set())
    objective.parameters[0].grad = torch.ones_like(objective.parameters[0])
    before, weights = torch.get_rng_state(), objective.weights()
    form(objective)(random_direction(objective, 0))
    assert torch.equal(torch.get_rng_state(), before) and torch.equal(objective.weights(), weights)
    assert [p.grad is None for p in objective.parameters] == [False] + [True] * (len(objective.parameters) - 1)
    assert torch.equal(objective.parameters[0].grad, torch.ones_like(objective.parameters[0]))
