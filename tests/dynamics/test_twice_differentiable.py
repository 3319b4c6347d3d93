"""Switching a model to twice-differentiable backends, and restoring the originals."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parametrize

from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.linear_operators import random_direction
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.twice_differentiable import twice_differentiable
from llama_c4.model.fused_llama import FusedLlama
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.llama import Llama, build_model
from llama_c4.model.ops import fused
from tests.dynamics.cases import dense_hessian, ragged_set, relative_error, trained_llama
from tests.tiny_llama import llama_config, tiny_llama


def fast_llama(dtype: torch.dtype = torch.float64) -> Llama:
    """Build `trained_llama` with the fast training backends."""
    model = tiny_llama(attention="auto", loss="chunked", dtype=dtype)
    model.load_state_dict(trained_llama().state_dict())
    return model


def get_backends(model: Llama) -> list[Any]:
    return [model.loss_impl, model.layers[0].attention.attend, model.fast_path]


@pytest.mark.parametrize("form", [DoubleBackward])
def test_fast_model_has_exact_hvps_inside_the_context(form: type) -> None:
    model = fast_llama()
    before, state, rng_state = get_backends(model), model.state_dict(), torch.get_rng_state()
    with twice_differentiable(model) as switched:
        operator = form(Objective(switched, ragged_set()))
        vector = random_direction(operator, 0)
        assert relative_error(operator(vector), dense_hessian() @ vector) < 1e-10
    assert get_backends(model) == before
    assert all(torch.equal(a, b) for a, b in zip(state.values(), model.state_dict().values(), strict=True))
    assert all(p.grad is None for p in model.parameters()) and torch.equal(torch.get_rng_state(), rng_state)


@pytest.mark.parametrize("backend", [fused.CPU_BACKEND, fused.GPU_BACKEND], ids=["cpu", "gpu"])
def test_training_kernels_give_exact_hvps_outside_the_context(backend: fused.Backend) -> None:
    model = fast_llama()
    model.fast_path = FusedLlama(backend)
    operator = DoubleBackward(Objective(model, ragged_set()))
    vector = random_direction(operator, 0)
    assert relative_error(operator(vector), dense_hessian() @ vector) < 1e-10


class _Attending(LanguageModel):
    """A model without a linear head, with torch's attention, a nonlinear weight and an unused parameter."""

    config = llama_config()

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Parameter(torch.randn(17, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(0)))
        self.unused = nn.Parameter(torch.ones(2, dtype=torch.float64))

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.table[tokens].unsqueeze(1)
        return F.linear(F.scaled_dot_product_attention(x, x, x, is_causal=True).squeeze(1), self.table.tanh())


def parametrized_llama() -> Llama:
    model = fast_llama()
    for module in (model.embedding, model.layers[0].ffn.w_up):
        parametrize.register_parametrization(module, "weight", nn.Tanh())
    return model


@pytest.mark.parametrize("build", [_Attending, parametrized_llama])
def test_hvps_of_other_models_match_finite_differences(build: Callable[[], LanguageModel]) -> None:
    model, probe_set, step = build(), ragged_set(), 1e-5
    parameters = list(model.parameters())
    with twice_differentiable(model):
        operator = DoubleBackward(Objective(model, probe_set))
        vector = random_direction(operator, 0)
        actual = operator(vector)
    weights, gradients = nn.utils.parameters_to_vector(parameters).detach(), []
    for sign in (1, -1):
        nn.utils.vector_to_parameters(weights + sign * step * vector, parameters)
        loss = sum(model.loss_sum(batch.tokens, batch.targets) for batch in probe_set.batches) / probe_set.num_targets
        gradients.append(nn.utils.parameters_to_vector(torch.autograd.grad(loss, parameters, materialize_grads=True)))
    assert relative_error(actual, (gradients[0] - gradients[1]) / (2 * step)) < 1e-6


def test_backends_and_precision_are_restored_after_an_error() -> None:
    model = fast_llama()
    before, precision = get_backends(model), torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("high")
    try:
        with pytest.raises(KeyboardInterrupt), twice_differentiable(model):
            assert torch.get_float32_matmul_precision() == "highest"
            raise KeyboardInterrupt
        assert torch.get_float32_matmul_precision() == "high"
    finally:
        torch.set_float32_matmul_precision(precision)
    assert get_backends(model) == before


def test_autocast_is_off_inside() -> None:
    model = fast_llama(torch.float32)
    with torch.autocast("cpu", dtype=torch.bfloat16), twice_differentiable(model) as switched:
        operator = DoubleBackward(Objective(switched, ragged_set()))
        vector = random_direction(operator, 0)
        assert relative_error(operator(vector), dense_hessian() @ vector.double()) < 2e-6


class _MissingTerm(torch.autograd.Function):
    """silu(gate) · up with a backward pass that wrongly treats the gate as a constant."""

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


def test_missing_second_derivative_term_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    model = fast_llama()
    before = get_backends(model)
    monkeypatch.setattr(fused, "double_backward_swiglu", _MissingTerm.apply)
    with pytest.raises(RuntimeError, match="not symmetric"), twice_differentiable(model):
        pass
    assert get_backends(model) == before


def test_backend_with_different_loss_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    other: Callable[..., Tensor] = lambda gate, up: F.gelu(gate) * up  # noqa: E731
    monkeypatch.setattr(fused, "double_backward_swiglu", other)
    with pytest.raises(RuntimeError, match="gives the loss"), twice_differentiable(fast_llama()):
        pass


def test_recurrent_model_passes_the_self_check_and_libraries_are_restored() -> None:
    class Recurrent(LanguageModel):
        config = llama_config()

        def __init__(self) -> None:
            super().__init__()
            self.embedding, self.lstm = nn.Embedding(17, 4).requires_grad_(False), nn.LSTM(4, 17, batch_first=True)

        def forward(self, tokens: Tensor) -> Tensor:
            return self.lstm(self.embedding(tokens))[0]

    with torch.random.fork_rng(), twice_differentiable(Recurrent()):
        assert not torch.backends.mkldnn.enabled and not torch.backends.cudnn.enabled
    assert torch.backends.mkldnn.enabled and torch.backends.cudnn.enabled


def test_packed_model_is_rejected() -> None:
    workers = build_model(
        llama_config(), seed=1, device="cpu", dtype=torch.float64, attention="auto", loss="plain", num_workers=2
    )
    with pytest.raises(ValueError, match="single model"), twice_differentiable(workers):
        pass
