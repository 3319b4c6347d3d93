"""The compiled training loss."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from llama_c4.model.compiled import compile_chunk_kernels, compile_loss
from llama_c4.model.language_model import LanguageModel
from llama_c4.model.llama import RMSNorm, SwiGLU
from llama_c4.model.ops.cross_entropy import chunked_cross_entropy_sum
from llama_c4.model.ops.tiling import CHUNK_ROWS
from tests.compiler import needs_compiler
from tests.tiers import release_after_first_case
from tests.tiny_llama import llama_config, tiny_llama

pytestmark = pytest.mark.slow


def test_compiled_graph_size_is_independent_of_the_number_of_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unrolling the chunks would make the 20m preset take minutes to compile."""
    sizes = list[int]()

    def count_nodes(graph: torch.fx.GraphModule, inputs: object) -> Callable[..., Any]:
        sizes.append(sum(len(part.graph.nodes) for part in graph.modules() if isinstance(part, torch.fx.GraphModule)))
        return graph.forward

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=count_nodes))
    torch._dynamo.reset()
    chunked, plain = tiny_llama(loss="chunked"), tiny_llama(loss="plain")
    for num_chunks in (1, 3):
        shape = (num_chunks * CHUNK_ROWS["cpu"] // 4, 4)
        tokens, targets = torch.randint(0, 17, (2, *shape), generator=torch.Generator().manual_seed(num_chunks))
        compiled = compile_loss(chunked, shape=shape, mode="default")(tokens, targets)
        expected = plain.loss_sum(tokens, targets)
        torch.testing.assert_close(compiled, expected, rtol=1e-12, atol=0)
        actual, reference = (
            torch.autograd.grad(loss, list(m.parameters())) for loss, m in ((compiled, chunked), (expected, plain))
        )
        torch.testing.assert_close(actual, reference, rtol=1e-9, atol=1e-9)
    assert len(sizes) == 2 and sizes[0] == sizes[1]


@pytest.fixture
def graph_calls(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Trace with Dynamo but generate no code. The list grows by one item per call of a compiled graph."""
    calls = list[None]()

    def backend(graph: torch.fx.GraphModule, inputs: object) -> Callable[..., Any]:
        return lambda *args: calls.append(None) or graph.forward(*args)

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    torch._dynamo.reset()
    return calls


TOKENS = torch.randint(0, 17, (2, 4), generator=torch.Generator().manual_seed(0))


class _Wrapped(LanguageModel):
    """A model that has only `forward`, with a graph break."""

    config = llama_config()

    def __init__(self) -> None:
        super().__init__()
        self.inner = tiny_llama(attention="auto")

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        logits = self.inner(tokens)
        torch._dynamo.graph_break()
        return 2 * logits


MODELS: dict[str, Callable[[], LanguageModel]] = {
    "chunked": partial(tiny_llama, attention="auto", loss="chunked"),
    "plain": partial(tiny_llama, attention="auto", loss="plain"),
    "wrapped": _Wrapped,
}


@release_after_first_case
@pytest.mark.parametrize("kind", MODELS)
def test_hooks_added_after_compilation_fire_and_compiled_code_returns(kind: str, graph_calls: list[None]) -> None:
    model = MODELS[kind]()
    loss = compile_loss(model, shape=(2, 4), mode="default")
    expected, fired = loss(TOKENS, TOKENS), list[nn.Module]()
    for module in (model, next(m for m in model.modules() if isinstance(m, nn.Linear))):
        graph_calls.clear()
        with module.register_forward_hook(lambda hooked, *_: fired.append(hooked)):
            torch.testing.assert_close(loss(TOKENS, TOKENS), expected, rtol=1e-12, atol=0)
        assert fired == [module] and not graph_calls
        fired.clear()
        assert torch.equal(loss(TOKENS, TOKENS), expected) and graph_calls and not fired


@release_after_first_case
@pytest.mark.parametrize("kind", ["chunked", "wrapped"])
def test_changes_after_compilation_take_effect(
    kind: str, graph_calls: list[None], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = MODELS[kind]()
    ffn = next(m for m in model.modules() if isinstance(m, SwiGLU))
    loss = compile_loss(model, shape=(2, 4), mode="default")
    previous = loss(TOKENS, TOKENS)
    for owner, name, value in (
        (ffn, "w_up", nn.Sequential(ffn.w_up, nn.Tanh())),
        (RMSNorm, "forward", lambda self, x: x * self.weight),
        (ffn, "forward", torch.sin),
        (ffn, "forward", torch.cos),
    ):
        monkeypatch.setattr(owner, name, value)
        graph_calls.clear()
        actual = loss(TOKENS, TOKENS)
        expected = F.cross_entropy(model(TOKENS).flatten(0, 1), TOKENS.flatten(), reduction="sum")
        torch.testing.assert_close(actual, expected, rtol=1e-12, atol=0)
        assert graph_calls and abs(actual - previous) > 1e-6
        previous = actual


@pytest.mark.release
@needs_compiler
def test_compiled_chunk_kernels_match_the_definition() -> None:
    """The chunk of 8 rows uses the compiled kernels, and the remaining 3 rows use the eager kernels."""
    torch._dynamo.reset()
    random = torch.Generator().manual_seed(0)
    hidden, weight = (torch.randn(n, 12, generator=random, dtype=torch.float64).requires_grad_() for n in (11, 50))
    labels = torch.randint(0, 50, (11,), generator=random).index_fill_(0, torch.tensor([2, 9]), -100)
    kernels = compile_chunk_kernels(8, 50)
    total = chunked_cross_entropy_sum(hidden, weight, labels, chunk_rows=8, kernels=kernels)
    expected = F.cross_entropy(hidden @ weight.mT, labels, reduction="sum")
    torch.testing.assert_close(total, expected, rtol=1e-13, atol=0)
    actual, reference = (torch.autograd.grad(loss, (hidden, weight)) for loss in (total, expected))
    torch.testing.assert_close(actual, reference, rtol=1e-11, atol=1e-13)
    with torch.no_grad():
        without_grad = chunked_cross_entropy_sum(hidden, weight, labels, chunk_rows=8, kernels=kernels)
    torch.testing.assert_close(without_grad, expected.detach(), rtol=1e-13, atol=0)
