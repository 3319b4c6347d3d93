"""CUDA graph capture without a GPU."""

from collections.abc import Callable
from inspect import getclosurevars
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves


class FakeCapture:
    """CPU stand-in for graph capture: capturing runs nothing, and each replay reruns the work on the same tensors.

    A graph writes its results to the same memory each time, so each replay also overwrites the first one's results.
    """

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, work: Callable[[], None], pool: Any) -> Callable[[], None]:
        first_results: list[Tensor] = []

        def replay() -> None:
            self.count += 1
            work()
            results = _list_results(work)
            if not first_results:
                first_results.extend(results)
            with torch.no_grad():
                for first, latest in zip(first_results, results, strict=True):
                    first.copy_(latest)

        return replay


def _list_results(work: Callable[[], None]) -> list[Tensor]:
    """List the tensors that `work`, a closure of `GraphRunner.replay`, has stored in its runner."""
    variables = getclosurevars(work).nonlocals
    results = variables["self"]._results[variables["key"]]
    return [leaf for leaf in tree_leaves(results) if isinstance(leaf, Tensor)]
