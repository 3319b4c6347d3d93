"""A tiny Llama with ragged batches, its dense float64 Hessian, and models whose curvature is known in closed form."""

from collections.abc import Callable
from functools import cache
from typing import final

import torch
from torch import Tensor, nn
from torch.func import functional_call, jacrev

from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.model.llama import Llama
from llama_c4.runtime.seeding import make_generator
from tests.tiny_llama import tiny_llama

VOCABULARY, LENGTH = 17, 4


def random_batch(rows: int, index: int, *, ignored: int = 0) -> Batch:
    """Sample random token IDs. The first `ignored` targets are ignored."""
    rng = make_generator(0, "batch", index)
    tokens, targets = (torch.randint(0, VOCABULARY, (rows, LENGTH), generator=rng) for _ in range(2))
    targets.view(-1)[:ignored] = IGNORE_INDEX
    return Batch(tokens, targets, rows * LENGTH - ignored)


def ragged_set(name: str = "ragged") -> ProbeSet:
    """Build batches of different sizes with some ignored targets, for which a mean of means is clearly wrong."""
    return ProbeSet(name, (random_batch(5, 0), random_batch(1, 1, ignored=1), random_batch(3, 2, ignored=2)))


def trained_llama(dtype: torch.dtype = torch.float64) -> Llama:
    """Build a fresh model whose weights have been trained for a few gradient descent steps."""
    model = tiny_llama(dtype=dtype)
    model.load_state_dict(_trained_weights())
    return model


@cache
def _trained_weights() -> dict[str, Tensor]:
    objective = Objective(model := tiny_llama(), ragged_set())
    for _ in range(20):
        gradient = objective.gradient()
        with torch.no_grad():
            for p, part in zip(objective.parameters, objective.layout.views(gradient), strict=True):
                p.sub_(part, alpha=0.5)
    return model.state_dict()


@cache
def dense_hessian() -> Tensor:
    """Compute the dense Hessian [D, D] of `trained_llama` on `ragged_set` with torch.func."""
    model, probe_set = trained_llama(), ragged_set()
    tokens, targets = (torch.cat([getattr(b, name) for b in probe_set.batches]) for name in ("tokens", "targets"))
    shapes = {name: p.shape for name, p in model.named_parameters()}

    def loss(flat: Tensor) -> Tensor:
        parts = flat.split([shape.numel() for shape in shapes.values()])
        weights = {name: part.view(shape) for (name, shape), part in zip(shapes.items(), parts, strict=True)}
        logits = functional_call(model, weights, (tokens,)).flatten(0, 1)
        is_valid = targets.flatten() != IGNORE_INDEX
        losses = logits.logsumexp(-1) - logits.gather(1, targets.flatten().clamp_min(0)[:, None])[:, 0]
        return (losses * is_valid).sum() / is_valid.sum()

    return jacrev(jacrev(loss))(torch.cat([p.detach().flatten() for p in model.parameters()])).detach()


@final
class Quadratic(nn.Module):
    """L(x) = x'Ax / 2 + b'x per target, independent of the tokens: the gradient is A x + b and the Hessian is A."""

    def __init__(self, matrix: Tensor, slope: Tensor | None = None) -> None:
        super().__init__()
        self.x = nn.Parameter(torch.linspace(-1, 1, len(matrix), dtype=matrix.dtype))
        self.matrix, self.slope = matrix, torch.zeros_like(matrix[0]) if slope is None else slope

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        loss = self.x @ self.matrix @ self.x / 2 + self.slope @ self.x
        return loss * (targets != IGNORE_INDEX).sum()


@final
class Bigram(nn.Module):
    """Logits W[token]. They are linear in the weights, so the Hessian equals the Gauss-Newton matrix."""

    def __init__(self, dtype: torch.dtype = torch.float64) -> None:
        super().__init__()
        rng = make_generator(0, "bigram")
        self.weight = nn.Parameter(torch.randn(VOCABULARY, VOCABULARY, generator=rng).to(dtype))

    def forward(self, tokens: Tensor) -> Tensor:
        return self.weight[tokens]

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        logits = self(tokens).flatten(0, -2)
        return nn.functional.cross_entropy(logits, targets.flatten(), ignore_index=IGNORE_INDEX, reduction="sum")


@final
class Dense:
    """A symmetric matrix as an operator that counts its products."""

    def __init__(self, matrix: Tensor) -> None:
        self.matrix, self.products = matrix, 0
        self.size, self.dtype, self.device = len(matrix), matrix.dtype, matrix.device

    def __call__(self, vector: Tensor) -> Tensor:
        self.products += 1
        return self.matrix @ vector


def relative_error(actual: Tensor, expected: Tensor) -> float:
    """Compute |actual - expected| / |expected| in float64."""
    return float((actual.double() - expected).norm() / expected.norm())


def to_dense(operator: Callable[[Tensor], Tensor], size: int, dtype: torch.dtype = torch.float64) -> Tensor:
    """Build the dense matrix of an operator, column by column."""
    return torch.stack([operator(column) for column in torch.eye(size, dtype=dtype)], dim=1)
