"""Exact Hessian-vector products (HVPs) by double backward: H v = ∇ <∇L, v>, with H the Hessian of the mean loss.

The gradient's autograd graph is built once per batch and reused for any number of directions. Only the graph is needed,
so the linear layers skip computing the values of their weight gradients (see `model.double_backward.linear`). The model
must support second derivatives: wrap the call in `twice_differentiable`. The loss is averaged over a fixed set of
batches (the probe set), each weighted by its number of tokens (`num_targets`).

Notation: D = number of parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

from llama_c4.data.batch import Batch
from llama_c4.dynamics.flat_params import dot
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.passes import LOCAL_PASSES, PassResult
from llama_c4.model.double_backward.linear import graph_only_gradients


class DoubleBackward:
    """Exact HVP operator using two backward passes, [D] → [D].

    Each call builds the gradient graph of a batch, backpropagates through it and frees it. `quadratic_forms` reuses the
    graph for all directions. Inside `graphs_kept`, the graphs of all batches are cached for repeated HVPs, as in
    Lanczos.

    Args:
        objective: Loss to differentiate, at the model's weights at the time of each call.
    """

    def __init__(self, objective: Objective) -> None:
        self._objective, self._cached_graphs = objective, list[tuple[Tensor, ...]]()
        self.size, self.dtype, self.device = objective.size, objective.dtype, objective.device

    @contextmanager
    def graphs_kept(self) -> Iterator[None]:
        """Cache the gradient graphs of all batches. Changing the weights meanwhile makes torch raise an error.

        Memory: one gradient graph per batch of the probe set.
        """
        self._cached_graphs = [self._build_graph(batch) for batch in self._objective.probe_set.batches]
        try:
            yield
        finally:
            self._cached_graphs = []

    def __call__(self, vector: Tensor) -> Tensor:
        """Compute H v."""
        total, _ = self._run_pass(partial(self._sum_products, vector))
        assert total is not None
        return total.to(self.dtype)

    def _sum_products(self, vector: Tensor, batches: Sequence[Batch]) -> PassResult:
        objective = self._objective
        # A single batch needs no accumulation, so float64 would only double the memory.
        total = objective.zeros(self.dtype if len(objective.probe_set.batches) == 1 else torch.float64)
        for gradients in self._cached_graphs or map(self._build_graph, batches):
            hvps = self._backward(gradients, vector, retain_graph=bool(self._cached_graphs))
            objective.add(total, hvps, over=objective.probe_set.num_targets)  # total += hvps / num_targets
        return total, []

    def quadratic_forms(self, vectors: Sequence[Tensor]) -> list[float]:
        """Compute v'Hv for each direction, accumulating in float64. Only one HVP is in memory at a time."""
        _, shares = self._run_pass(partial(self._sum_forms, vectors))
        return [math.fsum(forms) / self._objective.probe_set.num_targets for forms in zip(*shares, strict=True)]

    def _sum_forms(self, vectors: Sequence[Tensor], batches: Sequence[Batch]) -> PassResult:
        components = [self._objective.layout.views(vector) for vector in vectors]
        forms = [0.0] * len(vectors)
        for gradients in self._cached_graphs or map(self._build_graph, batches):
            for index, vector in enumerate(vectors):
                retain_graph = bool(self._cached_graphs) or index + 1 < len(vectors)
                hvps = self._backward(gradients, vector, retain_graph)
                forms[index] += math.fsum(map(dot, hvps, components[index]))
        return None, [forms]

    def _run_pass(self, function: Callable[[Sequence[Batch]], PassResult]) -> PassResult:
        passes = LOCAL_PASSES if self._cached_graphs else self._objective.passes  # a graph cannot leave its process
        return passes.run(function, self._objective.probe_set.batches)

    def _build_graph(self, batch: Batch) -> tuple[Tensor, ...]:
        with graph_only_gradients():
            return self._objective.gradients_of_sum(batch, create_graph=True)

    def _backward(self, gradients: tuple[Tensor, ...], vector: Tensor, retain_graph: bool) -> tuple[Tensor, ...]:
        # A gradient without a graph is constant: its part of the Hessian is zero.
        components = self._objective.layout.views(vector)
        differentiable = [
            (gradient, component)
            for gradient, component in zip(gradients, components, strict=True)
            if gradient.requires_grad
        ]
        if not differentiable:
            return tuple(torch.zeros_like(p) for p in self._objective.parameters)
        outputs, directions = zip(*differentiable, strict=True)
        hvps = torch.autograd.grad(
            outputs, self._objective.parameters, directions, retain_graph=retain_graph, materialize_grads=True
        )
        return tuple(hvp.to_dense() for hvp in hvps)
