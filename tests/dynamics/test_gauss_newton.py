"""Gauss-Newton products against J'BJ, and against the Hessian where the logits are linear in the weights."""

import pytest
import torch
from torch import Tensor, nn
from torch.func import functional_call, jacrev

from llama_c4.data.batch import IGNORE_INDEX
from llama_c4.dynamics.hvp import DoubleBackward, GaussNewton
from llama_c4.dynamics.linear_operators import random_direction
from llama_c4.dynamics.objective import Objective
from tests.dynamics.cases import Bigram, Quadratic, ragged_set, relative_error, to_dense, trained_llama
from tests.tiers import slow_after_first_case


def dense_gauss_newton(model: nn.Module) -> Tensor:
    """Σ J_i' (diag p - p p') J_i / w, target by target."""
    probe_set, total = ragged_set(), None
    weights = {name: p.detach() for name, p in model.named_parameters()}
    for batch in probe_set.batches:
        jacobians = jacrev(lambda w, b=batch: functional_call(model, w, (b.tokens,)))(weights)
        joined = torch.cat([j.flatten(3) for j in jacobians.values()], dim=-1)  # [B, T, V, D]
        for jacobian, logits, target in zip(
            joined.flatten(0, 1), model(batch.tokens).flatten(0, 1), batch.targets.flatten(), strict=True
        ):
            if target != IGNORE_INDEX:
                p = logits.detach().softmax(0)
                part = jacobian.T @ (torch.diag(p) - torch.outer(p, p)) @ jacobian
                total = part if total is None else total + part
    assert total is not None
    return total / probe_set.num_targets


@slow_after_first_case
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-10), (torch.float32, 2e-6)])
def test_products_match_dense_matrix(dtype: torch.dtype, tolerance: float) -> None:
    expected = dense_gauss_newton(trained_llama())
    operator = GaussNewton(Objective(trained_llama(dtype), ragged_set()))
    vectors = [random_direction(operator, 0, index) for index in range(2)]
    for vector in vectors:
        assert relative_error(operator(vector), expected @ vector.double()) < tolerance
    assert float(torch.linalg.eigvalsh(expected)[0]) > -1e-12


def test_equals_hessian_for_linear_logits() -> None:
    objective = Objective(Bigram(), ragged_set())
    matrices = [to_dense(form(objective), objective.size) for form in (GaussNewton, DoubleBackward)]
    assert relative_error(matrices[0], matrices[1]) < 1e-14


def test_model_without_logits_is_rejected() -> None:
    class Bare:
        def __init__(self) -> None:
            self.model = Quadratic(torch.eye(2))
            self.loss_sum, self.named_parameters = self.model.loss_sum, self.model.named_parameters

    with pytest.raises(ValueError, match="logits"):
        GaussNewton(Objective(Bare(), ragged_set()))
