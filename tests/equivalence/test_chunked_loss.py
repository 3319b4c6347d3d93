"""The chunked cross-entropy against the plain implementation and against the definition."""

import math

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor

from llama_c4.model import compiled
from llama_c4.model.ops import cross_entropy as losses
from llama_c4.model.ops import linear
from llama_c4.model.ops.cross_entropy import chunked_cross_entropy_sum, compute_token_losses, cross_entropy_sum
from tests.tiny_llama import tiny_llama

ROWS, C, V = 23, 12, 50


def case(dtype: torch.dtype = torch.float64, *, scale: float = 1.0, ignored: float = 0.3) -> tuple[Tensor, ...]:
    random = torch.Generator().manual_seed(0)
    hidden = torch.randn(ROWS, C, generator=random, dtype=dtype) * scale
    weight = torch.randn(V, C, generator=random, dtype=dtype)
    labels = torch.randint(0, V, (ROWS,), generator=random)
    labels[torch.rand(ROWS, generator=random) < ignored] = -100
    return hidden.requires_grad_(), weight.requires_grad_(), labels


def definition(hidden: Tensor, weight: Tensor, labels: Tensor) -> Tensor:
    """Sum logsumexp(E h) - (E h)_y row by row."""
    total = hidden.new_zeros(())
    for h, y in zip(hidden, labels.tolist(), strict=True):
        total = total + ((weight @ h).logsumexp(0) - weight[y] @ h if y != -100 else 0.0)
    return total


def with_gradients(total: Tensor, *inputs: Tensor) -> tuple[Tensor, ...]:
    return total.detach(), *torch.autograd.grad(total / 7, inputs)


@pytest.mark.parametrize("chunk_rows", [1, 4, 23, 100])
def test_chunked_equals_the_definition_in_float64(chunk_rows: int) -> None:
    hidden, weight, labels = case()
    chunked = with_gradients(chunked_cross_entropy_sum(hidden, weight, labels, chunk_rows=chunk_rows), hidden, weight)
    expected = with_gradients(definition(hidden, weight, labels), hidden, weight)
    torch.testing.assert_close(chunked, expected, rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize("cap", [None, losses.Softcap(height=23.0, shift=5.0, width=7.5)])
@pytest.mark.parametrize(("vocab_size", "slice_rows"), [(512, [512]), (1001, [256] * 2), (5000, [64] * 8)])
def test_small_vocabularies_get_larger_softmax_slices_with_identical_results(vocab_size, slice_rows, cap, monkeypatch):
    random = torch.Generator().manual_seed(0)
    hidden = torch.randn(512, C, generator=random, requires_grad=True)
    weight = torch.randn(vocab_size, C, generator=random, requires_grad=True)
    labels = torch.randint(vocab_size, (512,), generator=random)
    seen_rows = []

    def record_rows(logits, labels):
        seen_rows.append(len(logits))
        return losses.softmax_gradient_(logits, labels)

    def compute():
        kernels = losses.ChunkKernels(gradient=record_rows)
        total = cross_entropy_sum(hidden, weight, labels, impl="chunked", kernels=kernels, cap=cap)
        return *with_gradients(total, hidden, weight), compute_token_losses(hidden, weight, labels, cap=cap)

    actual = compute()
    assert seen_rows == slice_rows
    monkeypatch.setattr(losses, "CPU_SOFTMAX_LOGITS", 0)
    torch.testing.assert_close(actual, compute(), rtol=0, atol=0)


def test_plain_equals_the_definition_in_float64() -> None:
    hidden, weight, labels = case()
    plain = with_gradients(cross_entropy_sum(hidden, weight, labels, impl="plain"), hidden, weight)
    torch.testing.assert_close(
        plain, with_gradients(definition(hidden, weight, labels), hidden, weight), rtol=1e-12, atol=1e-13
    )


def test_plain_and_chunked_agree_to_1e_6_in_float32() -> None:
    hidden, weight, labels = case(torch.float32)
    plain, chunked = (
        with_gradients(cross_entropy_sum(hidden, weight, labels, impl=form), hidden, weight)
        for form in ("plain", "chunked")
    )
    for a, b in zip(chunked, plain, strict=True):
        assert (a - b).norm() <= 1e-6 * b.norm()


def test_whole_models_agree_to_1e_12_in_float64() -> None:
    random = torch.Generator().manual_seed(0)
    tokens, targets = (torch.randint(0, 17, (3, 4), generator=random) for _ in range(2))
    targets[0, :3] = -100
    results = []
    for form in ("plain", "chunked"):
        model = tiny_llama(loss=form, attention="auto")
        total = model.loss_sum(tokens, targets)
        total.backward()
        results.append([total.detach(), *(p.grad for p in model.parameters())])
    torch.testing.assert_close(results[1], results[0], rtol=1e-12, atol=1e-13)


def test_loss_is_exact_around_the_underflow_of_float32_probabilities() -> None:
    for gap in (79.0, 81.0, 95.0, 110.0):
        hidden, weight = torch.ones(1, 1, requires_grad=True), torch.tensor([[gap], [0.0]])
        total = chunked_cross_entropy_sum(hidden, weight, torch.tensor([1]), chunk_rows=1)
        assert (total.item(), torch.autograd.grad(total, hidden)[0].item()) == pytest.approx((gap, gap), rel=1e-6)


def test_loss_is_finite_when_probabilities_underflow() -> None:
    hidden, weight, labels = case(torch.float32, scale=100.0, ignored=0.0)  # probabilities underflow to 0
    plain, chunked = (cross_entropy_sum(hidden, weight, labels, impl=form) for form in ("plain", "chunked"))
    assert (hidden @ weight.mT).log_softmax(-1).min() < -200
    torch.testing.assert_close(chunked, plain, rtol=1e-6, atol=0)


@pytest.mark.parametrize("form", ["plain", "chunked"])
def test_ignored_rows_contribute_no_loss_and_get_no_gradient(form: str) -> None:
    hidden, weight, labels = case()
    is_target = labels != -100
    all_rows = with_gradients(cross_entropy_sum(hidden, weight, labels, impl=form), hidden, weight)
    target_rows = with_gradients(
        cross_entropy_sum(hidden[is_target], weight, labels[is_target], impl=form), hidden, weight
    )
    torch.testing.assert_close(all_rows, target_rows, rtol=1e-12, atol=1e-14)
    assert torch.all(all_rows[1][~is_target] == 0)


@pytest.mark.parametrize("form", ["plain", "chunked"])
def test_all_rows_ignored_is_zero_with_zero_gradients(form: str) -> None:
    hidden, weight, _ = case()
    total, *gradients = with_gradients(
        cross_entropy_sum(hidden, weight, torch.full((ROWS,), -100), impl=form), hidden, weight
    )
    assert total == 0
    assert all(torch.equal(g, torch.zeros_like(g)) for g in gradients)


def test_sum_is_the_same_under_no_grad() -> None:
    hidden, weight, labels = case()
    total = cross_entropy_sum(hidden, weight, labels, impl="chunked")
    with torch.no_grad():
        without_grad = cross_entropy_sum(hidden, weight, labels, impl="chunked")
    torch.testing.assert_close(without_grad, total.detach(), rtol=1e-14, atol=0)
    assert not without_grad.requires_grad


def test_gradient_with_respect_to_a_single_input() -> None:
    hidden, weight, labels = case()
    expected = with_gradients(definition(hidden, weight, labels), hidden, weight)
    only_hidden = with_gradients(cross_entropy_sum(hidden, weight.detach(), labels, impl="chunked"), hidden)
    only_weight = with_gradients(cross_entropy_sum(hidden.detach(), weight, labels, impl="chunked"), weight)
    torch.testing.assert_close((only_hidden[1], only_weight[1]), expected[1:], rtol=1e-12, atol=1e-13)


def test_full_logits_are_never_materialized(monkeypatch: pytest.MonkeyPatch) -> None:
    largest = 0

    class Watch(torch.utils._python_dispatch.TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):  # type: ignore[no-untyped-def]
            nonlocal largest
            out = func(*args, **(kwargs or {}))
            if isinstance(out, Tensor) and out.dim() == 2 and V in out.shape:
                largest = max(largest, out.numel())
            return out

    hidden, weight, labels = case()
    with Watch():
        chunked_cross_entropy_sum(hidden, weight, labels, chunk_rows=5).backward()
    assert largest == V * C  # the weight and its gradient; a chunk of logits is V · 5, all logits V · 23


def test_second_derivatives_equal_those_of_the_plain_loss() -> None:
    hidden, weight, labels = case()
    results = []
    for impl in ("chunked", "plain"):
        total = cross_entropy_sum(hidden, weight, labels, impl=impl)
        (first,) = torch.autograd.grad(total, hidden, create_graph=True)
        results.append(torch.autograd.grad(first.square().sum(), (hidden, weight)))
    torch.testing.assert_close(*results)


def test_second_backward_through_the_same_graph_gives_the_same_gradients() -> None:
    hidden, weight, labels = case()
    total = 3 * cross_entropy_sum(hidden, weight, labels, impl="chunked")
    torch.testing.assert_close(*(torch.autograd.grad(total, (hidden, weight), retain_graph=True) for _ in range(2)))


@pytest.mark.parametrize("native", [True, False])
def test_chunked_is_as_accurate_as_plain_under_bfloat16(native: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (linear, losses):
        monkeypatch.setattr(module, "cpu_supports_bfloat16", lambda: native)
    hidden, weight, labels = case(torch.float32)
    float64_inputs = [t.detach().double().requires_grad_() for t in (hidden, weight)]
    truth = with_gradients(definition(*float64_inputs, labels), *float64_inputs)
    errors = {}
    for form in ("plain", "chunked"):
        with torch.autocast("cpu", dtype=torch.bfloat16):
            total = cross_entropy_sum(hidden, weight, labels, impl=form)
        assert total.dtype == torch.float32
        actual = with_gradients(total, hidden, weight)
        errors[form] = [((a - b).norm() / b.norm()).item() for a, b in zip(actual, truth, strict=True)]
    assert all(chunked < 1.25 * plain + 1e-4 for chunked, plain in zip(errors["chunked"], errors["plain"], strict=True))


def test_cuda_path_accumulates_the_bfloat16_gradients_of_all_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    out_dtypes = []

    def addmm_as_on_cuda(total, a, b, *, out_dtype, beta, out):
        """Only CUDA implements `out_dtype`."""
        out_dtypes.append(out_dtype)
        return out.copy_(total.addmm(a.to(out_dtype), b.to(out_dtype), beta=beta))

    hidden, weight, labels = case(torch.float32)
    float64_inputs = [t.detach().double().requires_grad_() for t in (hidden, weight)]
    expected = with_gradients(definition(*float64_inputs, labels), *float64_inputs)
    with monkeypatch.context() as patch, torch.autocast("cpu", dtype=torch.bfloat16):
        patch.setattr(losses, "cpu_supports_bfloat16", lambda: True)
        patch.setattr(Tensor, "is_cuda", True)
        patch.setattr(torch, "addmm", addmm_as_on_cuda)
        total = chunked_cross_entropy_sum(hidden, weight, labels, chunk_rows=8)
    assert out_dtypes == [torch.float32] * 6  # two gradients of three chunks
    for actual, exact in zip(with_gradients(total, hidden, weight), expected, strict=True):
        assert (actual - exact).norm() <= 0.03 * exact.norm()  # bfloat16 rounds logits near 8 by up to 0.03


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_compilable_kernels_are_precise_for_large_and_infinite_logits_and_ignored_labels(dtype, monkeypatch):
    monkeypatch.setattr(compiled, "compile_for_shape", lambda function, **_: function)
    inf = torch.inf
    logits = torch.tensor([[1000, 996, 992], [-1000, -996, -992], [1, -inf, 2], [1, -inf, 2]], dtype=dtype)
    labels = torch.tensor([0, 2, 0, -100])
    exact = logits.to(torch.float64, copy=True).requires_grad_()
    expected = F.cross_entropy(exact, labels, reduction="none")
    (expected_gradient,) = torch.autograd.grad(expected.sum(), exact)
    kernels = compiled.compile_chunk_kernels(*logits.shape)
    row_losses = [kernel(logits, labels) for kernel in kernels]
    for actual in row_losses:
        torch.testing.assert_close(actual.double(), expected, rtol=0, atol=2 * torch.finfo(actual.dtype).eps)
    torch.testing.assert_close(logits.double(), expected_gradient, rtol=0, atol=2 * torch.finfo(dtype).eps)


def test_the_sum_of_a_batch_is_the_sum_over_its_rows() -> None:
    hidden, weight, labels = case(ignored=0.0)
    rows = F.cross_entropy(hidden @ weight.mT, labels, reduction="none")
    batch = cross_entropy_sum(hidden[:20].view(4, 5, C), weight, labels[:20].view(4, 5), impl="chunked")
    torch.testing.assert_close(batch, rows[:20].sum(), rtol=1e-12, atol=0)


def test_small_loss_stays_precise_with_large_logits() -> None:
    hidden, weight = torch.zeros(1, 1, 4), torch.zeros(8, 4)
    hidden[..., 0], weight[:, 0] = 1.0, 64.0  # offset shared by all logits
    weight[1:, 0] -= 7.0
    loss = compute_token_losses(hidden, weight, torch.zeros(1, 1, dtype=torch.long))
    assert float(loss) == pytest.approx(math.log1p(7 * math.exp(-7)), rel=1e-4)
