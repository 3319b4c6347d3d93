"""Full-batch training sharpens until it is at the edge of stability, and stays there.

As long as it is stable, an optimizer moves on to places of higher curvature. Where the sharpness, preconditioned as the
optimizer does it, reaches the threshold of `optim.stability`, updates begin to oscillate along the sharpest direction,
which holds the sharpness there while the loss goes on falling (Cohen et al. 2021, 2022: arXiv 2103.00065, 2207.14484).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from llama_c4.config.schema import OptimConfig
from llama_c4.data.batch import Batch
from llama_c4.dynamics.estimators.sharpness import relative_sharpness
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.stability_threshold import stability_scale
from llama_c4.physics.network import TanhNetwork

EXAMPLES, INPUTS, HIDDEN = 32, 4, 32


@dataclass(frozen=True)
class SharpnessPoint:
    """A point of a run.

    Attributes:
        update: Updates done.
        loss: Mean over all examples.
        sharpness: Largest eigenvalue of the preconditioned Hessian over the threshold of the optimizer.
    """

    update: int
    loss: float
    sharpness: float


def watch_sharpness(optim: OptimConfig, *, updates: int, every: int, seed: int = 0) -> Iterator[SharpnessPoint]:
    """Train a network on a fixed set, every update with the exact gradient, and measure the sharpness on the way.

    Args:
        optim: One with a known threshold; its learning rate is constant.
        every: Updates between two measurements; the first is after so many.
    """
    random = torch.Generator().manual_seed(seed)
    network = TanhNetwork((INPUTS, HIDDEN, HIDDEN, 1), random)
    x = torch.randn(EXAMPLES, INPUTS, generator=random)
    whole = Batch(x, torch.sin(1.5 * x.sum(-1)), EXAMPLES)
    objective = Objective(network, ProbeSet("whole set", (whole,)))
    hessian = DoubleBackward(objective)
    optimizer = build_optimizer(optim, network, kernel="foreach")
    known: list[Tensor] = []
    for update in range(1, updates + 1):
        for p, gradient in zip(objective.parameters, objective.gradients_of_sum(whole), strict=True):
            p.grad = gradient / EXAMPLES
        optimizer.step()
        if update % every == 0:
            with hessian.graphs_kept():
                scale = stability_scale(optimizer, objective.parameters)
                found, known = relative_sharpness(hessian, scale, known=known)
            yield SharpnessPoint(update, objective.loss(), found.top[0].value)
