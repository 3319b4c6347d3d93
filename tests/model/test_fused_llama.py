"""The fast path computes the same function as Llama's ordinary modules, and runs only while that is true."""

import copy
import functools
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.utils import parametrize, prune

from llama_c4.model import llama
from llama_c4.model.arena import Arena
from llama_c4.model.fused_llama import FusedLlama
from llama_c4.model.generation import generate_tokens
from llama_c4.model.llama import Block, Llama, SwiGLU
from llama_c4.model.ops import attention, fused
from llama_c4.model.sampling import Sampling
from tests.model.fused_cases import MASKS, LossModule, build, draw_batch, gradient, loss_of_logits
from tests.tiny_training import tiny_runtime

BACKENDS = {
    "cpu": fused.CPU_BACKEND,
    "gpu": fused.GPU_BACKEND,
    "reference": fused.REFERENCE_BACKEND,
    "double backward": fused.DOUBLE_BACKWARD_BACKEND,
}


@pytest.mark.parametrize(("recompute", "workers"), [(False, None), (True, None), (True, 2)])
@pytest.mark.parametrize("masks", MASKS)
@pytest.mark.parametrize("backend", BACKENDS)
def test_loss_and_gradients_equal_those_of_the_modules(
    backend: str, masks: str, recompute: bool, workers: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attention, "WINDOW_UNIT", 2)
    model, batch = build(workers=workers, **MASKS[masks]), draw_batch(2, 3)
    expected = loss_of_logits(model, *batch)
    model.fast_path, model.recompute = FusedLlama(BACKENDS[backend]), recompute
    assert model.can_use_fast_path()
    for actual in (model.loss_sum(*batch).sum(), loss_of_logits(model, *batch)):
        torch.testing.assert_close(actual, expected, rtol=1e-13, atol=0)
        reference = torch.autograd.grad(expected, list(model.parameters()), retain_graph=True)
        torch.testing.assert_close(torch.autograd.grad(actual, list(model.parameters())), reference, rtol=0, atol=1e-11)


@pytest.mark.parametrize("backend", ["cpu", "gpu", None])
def test_all_paths_are_close_to_float64_under_autocast(backend: str | None) -> None:
    exact, model, batch = build(), build(dtype=torch.float32), draw_batch(8)
    model.fast_path = backend and FusedLlama(BACKENDS[backend])
    with torch.autocast("cpu", torch.bfloat16):
        loss = model.loss_sum(*batch)
    expected = gradient(exact, loss_of_logits(exact, *batch))
    assert 1e-4 < (gradient(model, loss) - expected).norm() / expected.norm() < 0.03


def test_losses_of_an_unmodified_model_call_no_block(monkeypatch: pytest.MonkeyPatch) -> None:
    called, call = set[type](), nn.Module._call_impl

    def record(module: nn.Module, *args: Any) -> Any:
        called.add(type(module))
        return call(module, *args)

    monkeypatch.setattr(nn.Module, "_call_impl", record)
    model, batch = copy.deepcopy(build()), draw_batch(2)
    model.loss_sum(*batch), model.token_losses(*batch)
    assert called == {nn.Embedding, llama.RotaryTable}


def test_models_of_single_workers_keep_the_fast_path() -> None:
    assert all(model.can_use_fast_path() for model in Arena(build(workers=2)).worker_models())


def test_a_block_has_its_gradients_before_backward_reaches_the_previous_block() -> None:
    """Data parallelism can then overlap the all-reduce with backward."""
    model, order = build(), list[int]()
    model.fast_path = FusedLlama(fused.GPU_BACKEND)
    for index, block in enumerate(model.layers):
        for p in block.parameters():
            p.register_post_accumulate_grad_hook(lambda _, index=index: order.append(index))
    assert model.can_use_fast_path()
    model.loss_sum(*draw_batch(2)).backward()
    assert order == [1] * 9 + [0] * 9


class LoRA(nn.Module):
    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base, self.weight = base, base.weight  # adapters expose the weight of the layer that they wrap
        self.a = nn.Parameter(torch.linspace(-1, 1, base.in_features, dtype=torch.float64).unsqueeze(0))
        self.b = nn.Parameter(torch.linspace(-1, 2, base.out_features, dtype=torch.float64).unsqueeze(1))

    def forward(self, x: Tensor) -> Tensor:
        return self.base(x) + x @ self.a.T @ self.b.T


class ParallelBlock(Block):
    def forward(self, x: Tensor, rope: Tensor, mask: Any = None) -> Tensor:
        return x + self.attention(self.attention_norm(x), rope, mask) + self.ffn(self.ffn_norm(x))


def negated(function: Callable[..., Tensor]) -> Callable[..., Tensor]:
    return functools.wraps(function)(lambda *args: -function(*args))


def subclass_with_negated(name: str) -> type[Llama]:
    return type("Negated", (Llama,), {name: negated(getattr(Llama, name))})


def negate_output(module: nn.Module, inputs: object, output: Tensor) -> Tensor:
    return -output


CHANGES: dict[str, Callable[[Any, pytest.MonkeyPatch], object]] = {
    "lora": lambda m, _: m.layers[1].attention.add_module("wv", LoRA(m.layers[1].attention.wv)),
    "bias": lambda m, _: setattr(m.layers[0].ffn.w_down, "bias", nn.Parameter(torch.arange(8.0).double())),
    "another norm": lambda m, _: m.layers[0].add_module("ffn_norm", nn.LayerNorm(8, bias=False).double()),
    "no final norm": lambda m, _: m.add_module("norm", nn.Identity()),
    "block subclass": lambda m, _: setattr(m.layers[0], "__class__", ParallelBlock),
    "instance forward": lambda m, _: setattr(m.layers[0].ffn, "forward", torch.sin),
    "forward of another module": lambda m, _: setattr(m.layers[0].ffn, "forward", m.layers[1].ffn.forward),
    "class forward": lambda _, patch: patch.setattr(SwiGLU, "forward", negated(SwiGLU.forward)),
    "torch's class forward": lambda _, patch: patch.setattr(nn.Linear, "forward", negated(nn.Linear.forward)),
    "class call": lambda _, patch: patch.setattr(SwiGLU, "__call__", negated(SwiGLU.forward)),
    "attention function": lambda m, _: setattr(m.layers[0].attention, "attend", negated(m.layers[0].attention.attend)),
    "rope function": lambda _, patch: patch.setattr(llama, "apply_rope", lambda x, rope: x),
    "root forward": lambda m, _: setattr(m, "forward", negated(m.forward)),
    "subclass forward": lambda m, _: setattr(m, "__class__", subclass_with_negated("forward")),
    "subclass hidden": lambda m, _: setattr(m, "__class__", subclass_with_negated("hidden")),
    "subclass logits": lambda m, _: setattr(m, "__class__", subclass_with_negated("logits")),
    "parametrization": lambda m, _: parametrize.register_parametrization(m.layers[0].ffn.w_up, "weight", nn.Tanh()),
    "tied parametrization": lambda m, _: parametrize.register_parametrization(m.embedding, "weight", nn.Tanh()),
    "pruning": lambda m, _: prune.l1_unstructured(m.layers[0].attention.wq, "weight", 0.5),
    "hook": lambda m, _: m.layers[0].attention.wo.register_forward_hook(negate_output),
    "root hook": lambda m, _: m.register_forward_hook(negate_output),
}
EQUIVALENT_CHANGES: dict[str, Callable[[Any, pytest.MonkeyPatch], object]] = {
    "fewer blocks": lambda m, _: m.layers.pop(0),
    "epsilon": lambda m, _: setattr(m.layers[0].ffn_norm, "eps", 0.5),
    "another linear": lambda m, _: m.layers[0].ffn.add_module("w_up", copy.deepcopy(m.layers[1].ffn.w_up)),
}
"""Changes that the fast path follows."""


@pytest.mark.parametrize("change", [*CHANGES, *EQUIVALENT_CHANGES])
def test_change_takes_effect_in_logits_losses_and_generation(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model, batch = build(), draw_batch(2)
    before = model.loss_sum(*batch)
    (CHANGES | EQUIVALENT_CHANGES)[change](model, monkeypatch)
    assert model.can_use_fast_path() == (change in EQUIVALENT_CHANGES)
    expected = loss_of_logits(model, *batch)
    assert abs(expected - before) > 1e-4
    expected_gradient, actual = gradient(model, expected), model.loss_sum(*batch)
    torch.testing.assert_close(actual, expected, rtol=1e-12, atol=0)
    torch.testing.assert_close(gradient(model, actual), expected_gradient, rtol=0, atol=1e-11)
    torch.testing.assert_close(model.token_losses(*batch).nansum(), expected, rtol=1e-12, atol=0)
    text = [3, 5]
    for _ in range(5):
        text.append(int(model(torch.tensor([text]))[0, -1].argmax()))
    sampling = Sampling(tokens=5, temperature=0)
    assert list(generate_tokens(model, [3, 5], sampling, eos_id=-1, runtime=tiny_runtime())) == text[2:]


def test_hook_added_during_generation_fires_for_the_next_token() -> None:
    model, seen = build(), list[Tensor]()
    stream = generate_tokens(model, [3, 5], Sampling(tokens=4), eos_id=-1, runtime=tiny_runtime())
    text = [3, 5, next(stream), next(stream)]
    model.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0]))
    next(stream)
    assert [tokens.tolist() for tokens in seen] == [[text]]


def test_checkpointing_repeats_the_dropout_of_a_replaced_module() -> None:
    model, batch, gradients = build(), draw_batch(2), []
    model.layers[0].ffn = nn.Sequential(model.layers[0].ffn, nn.Dropout(0.5))
    for model.recompute in (False, True):
        with torch.random.fork_rng():
            torch.manual_seed(0)
            gradients.append(gradient(model, model.loss_sum(*batch)))
    torch.testing.assert_close(*gradients, rtol=0, atol=1e-13)


@pytest.mark.parametrize("fast", [False, True])
def test_checkpointing_recomputes_with_the_weights_of_a_functional_call(fast: bool) -> None:
    model, other, batch = build(), build(init_std=0.4), draw_batch(2)
    model.recompute, model.fast_path = True, FusedLlama() if fast else None
    loss = functional_call(LossModule(model), dict(LossModule(other).named_parameters()), batch)
    torch.testing.assert_close(gradient(other, loss), gradient(other, other.loss_sum(*batch)), rtol=0, atol=1e-11)
