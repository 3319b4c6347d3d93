"""Exact Hessian-vector products of an objective: H v = ∇ <∇L, v>, with H the Hessian of the mean loss.

The gradient is differentiated in reverse mode (double backward). Its graph is made once for a batch and serves any
number of directions; its value is never computed whole (see `double_backward_products`). The model needs second
derivatives: lend it forms that have them with `twice_differentiable`. Ragged batches count by their targets.

Letters: D parameters.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from llama_c4.data.batch import Batch
from llama_c4.dynamics.flat_params import dot
from llama_c4.dynamics.objective import Objective
from llama_c4.model.double_backward.linear import graph_alone


class DoubleBackward:
    """H v by two reverse passes, [D] → [D].

    A product makes the graph of a batch, walks it and frees it; `quadratic_forms` walks it once for each direction.
    Inside `graphs_kept` the graphs of all batches live on, for products that follow one another as in Lanczos.

    Args:
        objective: Whose Hessian, at the weights it has at each call.
    """

    def __init__(self, objective: Objective) -> None:
        self._objective, self._kept = objective, list[tuple[Tensor, ...]]()
        self.size, self.dtype, self.device = objective.size, objective.dtype, objective.device

    @contextmanager
    def graphs_kept(self) -> Iterator[None]:
        """Keep the graphs of all batches; the weights must not change meanwhile (torch raises when they did).

        Memory: that of one gradient's graph times the batches of the probe set.
        """
        self._kept = [self._graph(batch) for batch in self._objective.probe_set.batches]
        try:
            yield
        finally:
            self._kept = []

    def __call__(self, vector: Tensor) -> Tensor:
        """H v."""
        objective = self._objective
        # One batch adds nothing up, and would pay for float64 with twice the memory.
        total = objective.zeros(self.dtype if len(objective.probe_set.batches) == 1 else torch.float64)
        for gradients in self._kept or map(self._graph, objective.probe_set.batches):
            products = self._walk(gradients, vector, keep=bool(self._kept))
            objective.add(total, products, over=objective.probe_set.num_targets)
        return total.to(self.dtype)

    def quadratic_forms(self, vectors: Sequence[Tensor]) -> list[float]:
        """v'Hv of each direction, sums in float64; holds one product at a time, however many directions there are."""
        objective = self._objective
        parts = [objective.layout.views(vector) for vector in vectors]
        forms = [0.0] * len(vectors)
        for gradients in self._kept or map(self._graph, objective.probe_set.batches):
            for index, vector in enumerate(vectors):
                keep = bool(self._kept) or index + 1 < len(vectors)
                products = self._walk(gradients, vector, keep)
                forms[index] += math.fsum(map(dot, products, parts[index]))
        return [form / objective.probe_set.num_targets for form in forms]

    def _graph(self, batch: Batch) -> tuple[Tensor, ...]:
        with graph_alone():
            return self._objective.gradients_of_sum(batch, create_graph=True)

    def _walk(self, gradients: tuple[Tensor, ...], vector: Tensor, keep: bool) -> tuple[Tensor, ...]:
        # A gradient without a graph is constant: its part of the Hessian is zero.
        parts = self._objective.layout.views(vector)
        varying = [(gradient, part) for gradient, part in zip(gradients, parts, strict=True) if gradient.requires_grad]
        if not varying:
            return tuple(torch.zeros_like(p) for p in self._objective.parameters)
        outputs, directions = zip(*varying, strict=True)
        return torch.autograd.grad(
            outputs, self._objective.parameters, directions, retain_graph=keep, materialize_grads=True
        )
