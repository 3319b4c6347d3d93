"""A trained model lends its twice-differentiable forms and has its own again."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.dynamics import twice_differentiable as forms
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import random_direction
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model.llama import Llama, build_model
from tests.dynamics.cases import dense_hessian, ragged_set, relative, trained_llama
from tests.tiny_llama import llama_config, tiny_llama


def fast_llama(dtype: torch.dtype = torch.float64) -> Llama:
    """`trained_llama` in the forms of training."""
    model = tiny_llama(attention="auto", loss="chunked", dtype=dtype)
    model.load_state_dict(trained_llama().state_dict())
    return model


def own_forms(model: Llama) -> list[Any]:
    layer = model.layers[0]
    return [
        model.loss_form,
        layer.attention.attend,
        layer.ffn.gate,
        layer.attention_norm.normalize,
        model.norm.normalize,
    ]


@pytest.mark.parametrize("form", [DoubleBackward])
def test_a_model_in_fast_forms_has_exact_products_inside(form: type) -> None:
    model = fast_llama()
    before, state, random = own_forms(model), model.state_dict(), torch.get_rng_state()
    with twice_differentiable(model) as lent:
        operator = form(Objective(lent, ragged_set()))
        vector = random_direction(operator, 0)
        assert relative(operator(vector), dense_hessian() @ vector) < 1e-10
    assert own_forms(model) == before
    assert all(torch.equal(a, b) for a, b in zip(state.values(), model.state_dict().values(), strict=True))
    assert all(p.grad is None for p in model.parameters()) and torch.equal(torch.get_rng_state(), random)


def test_fast_forms_refuse_a_second_derivative_outside() -> None:
    operator = DoubleBackward(Objective(fast_llama(), ragged_set()))
    with pytest.raises(RuntimeError, match="first derivative only"):
        operator(random_direction(operator, 0))


def test_forms_and_precision_come_back_after_an_error() -> None:
    model = fast_llama()
    before, precision = own_forms(model), torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("high")
    try:
        with pytest.raises(KeyboardInterrupt), twice_differentiable(model):
            assert torch.get_float32_matmul_precision() == "highest"
            raise KeyboardInterrupt
        assert torch.get_float32_matmul_precision() == "high"
    finally:
        torch.set_float32_matmul_precision(precision)
    assert own_forms(model) == before


def test_autocast_is_off_inside() -> None:
    model = fast_llama(torch.float32)
    with torch.autocast("cpu", dtype=torch.bfloat16), twice_differentiable(model) as lent:
        operator = DoubleBackward(Objective(lent, ragged_set()))
        vector = random_direction(operator, 0)
        assert relative(operator(vector), dense_hessian() @ vector.double()) < 2e-6


class _WithoutATerm(torch.autograd.Function):
    """silu(gate) · up whose derivative holds the gate for a constant."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        ctx.save_for_backward(gate, up)
        return F.silu(gate) * up

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        gate, up = ctx.saved_tensors
        fixed = gate.detach()
        slope = torch.sigmoid(fixed) * (1 + fixed * (1 - torch.sigmoid(fixed)))
        return grad * up * slope, grad * F.silu(fixed)


def test_a_second_derivative_that_lacks_a_term_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    model = fast_llama()
    before = own_forms(model)
    monkeypatch.setattr(forms, "double_backward_gate", _WithoutATerm.apply)
    with pytest.raises(RuntimeError, match="not symmetric"), twice_differentiable(model):
        pass
    assert own_forms(model) == before


def test_forms_of_another_function_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    other: Callable[..., Tensor] = lambda gate, up: F.gelu(gate) * up  # noqa: E731
    monkeypatch.setattr(forms, "double_backward_gate", other)
    with pytest.raises(RuntimeError, match="where the model's own give"), twice_differentiable(fast_llama()):
        pass


def test_a_model_with_workers_is_refused() -> None:
    workers = build_model(
        llama_config(), seed=1, device="cpu", dtype=torch.float64, attention="auto", loss="plain", num_workers=2
    )
    with pytest.raises(ValueError, match="curvature is that of one model"), twice_differentiable(workers):
        pass
