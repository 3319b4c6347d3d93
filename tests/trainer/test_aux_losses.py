"""Auxiliary losses are compiled with the model where they allow it, and give the values of eager code."""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from llama_c4.data.batch import IGNORE_INDEX
from llama_c4.trainer.aux_losses import MAX_COMPILATIONS, AuxLoss, AuxLosses
from tests.compiler import needs_compiler
from tests.tiny_llama import tiny_llama

pytestmark = pytest.mark.slow

NUM_STEPS = MAX_COMPILATIONS + 3


def z_loss(logits: Tensor) -> Tensor:
    return 0.1 * logits.logsumexp(-1).square()


def scheduled(logits: Tensor, step: int) -> Tensor:
    return step * z_loss(logits)


def branching(logits: Tensor) -> Tensor:
    return z_loss(logits) if logits.sum() > 0 else 2 * z_loss(logits)


class Counting:
    def __init__(self) -> None:
        self.num_calls = 0

    def __call__(self, logits: Tensor) -> Tensor:
        self.num_calls += 1
        return self.num_calls * z_loss(logits)


class SavedCounting(Counting):
    def state_dict(self) -> dict[str, int]:
        return {"num_calls": self.num_calls}


def build_losses(*targets: Any) -> dict[str, AuxLoss]:
    losses = {}
    for target in targets:
        function = target() if isinstance(target, type) else target
        inputs = ("logits", "step") if target is scheduled else ("logits",)
        losses[target.__name__] = AuxLoss(target.__name__, function, inputs)
    return losses


def compare_with_plain_loop(model: nn.Module, *targets: Any) -> None:
    """Compare the compiled loss and gradients with a float64 formula, on padded batches of which the last is short."""
    objective = AuxLosses(
        build_losses(*targets), model, cross_entropy=None, micro_batch_shape=(2, 4), compile_mode="default"
    )
    references = build_losses(*targets)
    parameters = list(model.parameters())
    generator = torch.Generator().manual_seed(0)
    for step in range(1, NUM_STEPS + 1):
        num_sequences = 1 if step == NUM_STEPS else 2
        tokens, labels = (torch.randint(17, (num_sequences, 4), generator=generator) for _ in range(2))
        labels[0, -1] = IGNORE_INDEX
        objective.on_micro_batch_start(SimpleNamespace(step=step))
        loss = objective(tokens, labels)

        inputs = {"logits": model(tokens), "step": step}
        cross_entropy = F.cross_entropy(inputs["logits"].flatten(0, 1), labels.flatten(), reduction="sum")
        expected = cross_entropy
        for reference in references.values():
            values = reference.function(*(inputs[key] for key in reference.inputs))
            expected = expected + values[labels != IGNORE_INDEX].sum()

        torch.testing.assert_close(loss, cross_entropy, rtol=1e-12, atol=0)
        gradients = torch.autograd.grad(loss, parameters)
        torch.testing.assert_close(gradients, torch.autograd.grad(expected, parameters), rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize(
    ("targets", "expected"),
    [
        ([z_loss], [1]),
        ([z_loss, scheduled, SavedCounting], [1]),
        ([scheduled], [0]),
        ([branching], [0]),
        ([Counting], [1] * MAX_COMPILATIONS + [0]),
    ],
    ids=["pure", "mixed", "step", "graph break", "undeclared state"],
)
def test_only_suitable_terms_join_the_graph(
    targets: list[Any], expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    terms_per_graph = []

    def count_terms(graph: torch.fx.GraphModule, inputs: object) -> Callable[..., Any]:
        assert "embedding" in graph.code and "cross_entropy" in graph.code
        terms_per_graph.append(graph.code.count(".logsumexp("))
        return graph.forward

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=count_terms))
    torch._dynamo.reset()
    compare_with_plain_loop(nn.Embedding(17, 17).double(), *targets)
    assert terms_per_graph == expected


@pytest.mark.release
@needs_compiler
def test_generated_kernels_match_the_plain_loop() -> None:
    torch._dynamo.reset()
    compare_with_plain_loop(tiny_llama(), z_loss, scheduled)
