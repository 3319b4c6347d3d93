"""A Llama with the training kernels supports torch.func, higher derivatives, casts and pickling."""

import pickle

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd import forward_ad
from torch.func import functional_call, grad, jvp, vmap

from tests.model.fused_cases import MASKS, LossModule, build, draw_batch, gradient, loss_of_logits


@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize("masks", MASKS)
def test_vmap_of_grad_gives_per_sample_gradients(masks: str, recompute: bool) -> None:
    model, (tokens, targets) = build(**MASKS[masks]), draw_batch(3)
    model.recompute = recompute

    def via_logits(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return F.cross_entropy(functional_call(model, weights, (x,)), y, reduction="sum")

    def via_loss_sum(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return functional_call(LossModule(model), {f"model.{name}": w for name, w in weights.items()}, (x, y))

    expected = torch.stack([gradient(model, model.loss_sum(x, y)) for x, y in zip(tokens, targets, strict=True)])
    for loss in (via_logits, via_loss_sum):
        actual = vmap(grad(loss), in_dims=(None, 0, 0))(dict(model.named_parameters()), tokens, targets)
        torch.testing.assert_close(torch.cat([g.flatten(1) for g in actual.values()], 1), expected, rtol=0, atol=1e-11)


@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize("masks", MASKS)
def test_double_backward_equals_forward_over_reverse(masks: str, recompute: bool) -> None:
    model, batch, rng = build(**MASKS[masks]), draw_batch(2), torch.Generator().manual_seed(0)
    model.recompute = recompute
    weights = dict(LossModule(model).named_parameters())
    direction = {name: torch.randn(w.shape, dtype=w.dtype, generator=rng) for name, w in weights.items()}
    _, expected = jvp(grad(lambda w: functional_call(LossModule(model), w, batch)), (weights,), (direction,))
    for loss in (model.loss_sum(*batch), loss_of_logits(model, *batch)):
        first = torch.autograd.grad(loss, list(weights.values()), create_graph=True)
        actual = torch.autograd.grad(first, list(weights.values()), list(direction.values()))
        torch.testing.assert_close(actual, tuple(expected.values()), rtol=1e-9, atol=1e-9)


def test_forward_mode_gives_the_directional_derivative() -> None:
    model, batch = build(), draw_batch(2)
    with forward_ad.dual_level():
        duals = {name: forward_ad.make_dual(w, torch.ones_like(w)) for name, w in LossModule(model).named_parameters()}
        derivative = forward_ad.unpack_dual(functional_call(LossModule(model), duals, batch)).tangent
    torch.testing.assert_close(derivative, gradient(model, model.loss_sum(*batch)).sum())


@pytest.mark.parametrize(("cast", "tolerance"), [("bfloat16", 0.05), ("half", 0.005), ("double", 1e-6)])
def test_cast_model_computes_logits_losses_and_gradients(cast: str, tolerance: float) -> None:
    exact, model, batch = build(), getattr(build(dtype=torch.float32), cast)(), draw_batch(4)
    assert model(batch[0]).dtype == model.dtype == getattr(torch, cast)
    for compute in (
        lambda m: m(batch[0]),
        lambda m: m.token_losses(*batch).nan_to_num(),
        lambda m: gradient(m, m.loss_sum(*batch)),
    ):
        assert (compute(model) - compute(exact)).norm() < tolerance * compute(exact).norm()


def test_pickled_model_keeps_its_function_and_its_fast_path() -> None:
    model, batch = build(), draw_batch(2)
    restored = pickle.loads(pickle.dumps(model))
    assert restored.can_use_fast_path() and torch.equal(restored.loss_sum(*batch), model.loss_sum(*batch))
