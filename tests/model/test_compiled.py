"""The compiled training loss."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.nn.functional as F

from llama_c4.model.accounting import CHUNK_ROWS
from llama_c4.model.compiled import compile_loss, compiled_kernels
from llama_c4.model.ops.cross_entropy import chunked_cross_entropy_sum
from tests.compiler import needs_compiler
from tests.tiny_llama import tiny_llama

pytestmark = pytest.mark.slow


def test_the_compiler_sees_nothing_of_the_slices_of_a_chunked_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unrolled, they made compiling the 20m preset take minutes."""
    sizes = list[int]()

    def seen(graph: torch.fx.GraphModule, inputs: object) -> Callable[..., Any]:
        sizes.append(sum(len(part.graph.nodes) for part in graph.modules() if isinstance(part, torch.fx.GraphModule)))
        return graph.forward

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=seen))
    torch._dynamo.reset()
    chunked, plain = tiny_llama(loss="chunked"), tiny_llama(loss="plain")
    for slices in (1, 3):
        shape = (slices * CHUNK_ROWS["cpu"] // 4, 4)
        tokens, targets = torch.randint(0, 17, (2, *shape), generator=torch.Generator().manual_seed(slices))
        compiled = compile_loss(chunked, shape=shape, mode="default")(tokens, targets)
        expected = plain.loss_sum(tokens, targets)
        torch.testing.assert_close(compiled, expected, rtol=1e-12, atol=0)
        found, wanted = (
            torch.autograd.grad(loss, list(m.parameters())) for loss, m in ((compiled, chunked), (expected, plain))
        )
        torch.testing.assert_close(found, wanted, rtol=1e-9, atol=1e-9)
    assert len(sizes) == 2 and sizes[0] == sizes[1]


@needs_compiler
def test_the_kernels_for_a_gpu_give_the_losses_and_gradients_of_the_definition() -> None:
    """A slice of 8 rows takes them, and the 3 rows that are left over the eager ones."""
    torch._dynamo.reset()
    random = torch.Generator().manual_seed(0)
    hidden, weight = (torch.randn(n, 12, generator=random, dtype=torch.float64).requires_grad_() for n in (11, 50))
    labels = torch.randint(0, 50, (11,), generator=random).index_fill_(0, torch.tensor([2, 9]), -100)
    kernels = compiled_kernels(8, 50)
    total = chunked_cross_entropy_sum(hidden, weight, labels, chunk_rows=8, kernels=kernels)
    expected = F.cross_entropy(hidden @ weight.mT, labels, reduction="sum")
    torch.testing.assert_close(total, expected, rtol=1e-13, atol=0)
    found, wanted = (torch.autograd.grad(loss, (hidden, weight)) for loss in (total, expected))
    torch.testing.assert_close(found, wanted, rtol=1e-11, atol=1e-13)
    with torch.no_grad():
        alone = chunked_cross_entropy_sum(hidden, weight, labels, chunk_rows=8, kernels=kernels)
    torch.testing.assert_close(alone, expected.detach(), rtol=1e-13, atol=0)
