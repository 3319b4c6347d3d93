"""Closed-form double backward for Hessian-vector products: values, derivatives and errors."""

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd import gradcheck, gradgradcheck

from llama_c4.model.double_backward import attention
from llama_c4.model.double_backward import cross_entropy as loss
from llama_c4.model.double_backward.linear import graph_only_gradients
from llama_c4.model.double_backward.swiglu import double_backward_swiglu
from llama_c4.model.ops.attention import reference_attention


def draw(*shape: int, seed: int = 0) -> Tensor:
    random = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=random, dtype=torch.float64).requires_grad_()


@pytest.mark.slow
@pytest.mark.parametrize("masked", [False, True])
def test_attention_value_and_derivatives_are_correct(masked: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(attention.QUERIES_PER_SLICE, "cpu", 2)
    q, k, v = (draw(2, 2, 5, 3, seed=seed) for seed in range(3))
    mask = torch.ones(5, 5, dtype=torch.bool).tril() if masked else None
    if mask is not None:
        mask[3:, :2] = False  # a second document

    def attend(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        return attention.double_backward_attention(q, k, v, mask)

    torch.testing.assert_close(attend(q, k, v), reference_attention(q, k, v, mask), rtol=0, atol=1e-14)
    assert gradcheck(attend, (q, k, v), check_forward_ad=True)
    assert gradgradcheck(attend, (q, k, v))


def test_swiglu_value_and_derivatives_are_correct() -> None:
    gate, up = draw(3, 5), draw(3, 5, seed=1)
    torch.testing.assert_close(double_backward_swiglu(gate, up), F.silu(gate) * up, rtol=1e-14, atol=0)
    assert gradcheck(double_backward_swiglu, (gate, up), check_forward_ad=True) and gradgradcheck(
        double_backward_swiglu, (gate, up)
    )


def test_loss_value_and_derivatives_are_correct(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(loss.CHUNK_ROWS, "cpu", 3)
    hidden, weight = draw(7, 4), draw(6, 4, seed=1)
    labels = torch.tensor([0, 5, -100, 2, 2, 1, -100])

    def squared(hidden: Tensor, weight: Tensor) -> Tensor:  # so that the gradient of the sum is not constant
        return loss.double_backward_cross_entropy_sum(hidden, weight, labels).square()

    expected = F.cross_entropy(hidden @ weight.T, labels, reduction="sum").square()
    torch.testing.assert_close(squared(hidden, weight), expected, rtol=1e-13, atol=0)
    assert gradcheck(squared, (hidden, weight)) and gradgradcheck(squared, (hidden, weight))


def test_graph_only_mode_gives_second_derivatives_and_nan_weight_gradients() -> None:
    x, weight, cotangents = draw(2, 3, 4), draw(5, 4, seed=1), (draw(2, 3, 4, seed=2), draw(5, 4, seed=3))

    def second(context: object) -> tuple[tuple[Tensor, ...], tuple[Tensor, ...]]:
        with context:  # type: ignore[attr-defined]
            value = F.linear(x, weight).sin().sum()
            first = torch.autograd.grad(value, (x, weight), create_graph=True)
        return first, torch.autograd.grad(first, (x, weight), cotangents)

    (grad_x, grad_weight), actual = second(graph_only_gradients())
    (expected_x, _), expected = second(torch.enable_grad())
    torch.testing.assert_close(grad_x, expected_x)
    assert grad_weight.isnan().all(), "the placeholder must not look like a valid gradient"
    for gradient, reference in zip(actual, expected, strict=True):
        torch.testing.assert_close(gradient, reference, rtol=1e-12, atol=1e-13)


def test_graph_only_mode_is_inactive_under_autocast() -> None:
    x, weight = (tensor.float().detach().requires_grad_() for tensor in (draw(3, 4), draw(5, 4, seed=1)))
    with torch.autocast("cpu", dtype=torch.bfloat16), graph_only_gradients():
        (first,) = torch.autograd.grad(F.linear(x, weight).float().square().sum(), weight, create_graph=True)
    (second,) = torch.autograd.grad(first.float().sum(), weight)
    expected = 2 * x.detach().sum(dim=1) @ x.detach()
    torch.testing.assert_close(second, expected.expand(5, 4), rtol=0.05, atol=0.05)


def test_third_derivative_is_rejected() -> None:
    hidden, weight, labels = draw(3, 4), draw(6, 4, seed=1), torch.tensor([0, 1, 2])
    value = loss.double_backward_cross_entropy_sum(hidden, weight, labels)
    (first,) = torch.autograd.grad(value, hidden, create_graph=True)
    with pytest.raises(RuntimeError, match="second derivative of the cross-entropy"):
        torch.autograd.grad(first.square().sum(), hidden, create_graph=True)
