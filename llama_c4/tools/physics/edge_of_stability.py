"""Progressive sharpening and the edge of stability in full-batch training.

While training is stable, the optimizer moves toward regions of higher curvature. Once the preconditioned sharpness
reaches the threshold in `optim.stability_threshold`, the iterates oscillate along the top eigenvector. This holds the
sharpness at the threshold while the loss keeps falling (Cohen et al. 2021, 2022: arXiv 2103.00065, 2207.14484).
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
from llama_c4.optim.stability_threshold import compute_stability_scale
from llama_c4.tools.physics.network import TanhNetwork

NUM_EXAMPLES, INPUT_SIZE, HIDDEN_SIZE = 32, 4, 32


@dataclass(frozen=True)
class SharpnessPoint:
    """One sharpness measurement during training.

    Attributes:
        update: Number of completed updates.
        loss: Mean loss over all examples.
        sharpness: Top eigenvalue of the preconditioned Hessian divided by the optimizer's stability threshold.
    """

    update: int
    loss: float
    sharpness: float


def track_sharpness(optim: OptimConfig, *, updates: int, every: int, seed: int = 0) -> Iterator[SharpnessPoint]:
    """Train a small network with full-batch gradients, and measure its sharpness periodically.

    Args:
        optim: An optimizer with a known stability threshold. The learning rate is constant.
        updates: Number of updates to train for.
        every: Updates between measurements.
        seed: Seed of the weights and the data.
    """
    rng = torch.Generator().manual_seed(seed)
    network = TanhNetwork((INPUT_SIZE, HIDDEN_SIZE, HIDDEN_SIZE, 1), rng)
    x = torch.randn(NUM_EXAMPLES, INPUT_SIZE, generator=rng)
    full_batch = Batch(x, torch.sin(1.5 * x.sum(-1)), NUM_EXAMPLES)
    objective = Objective(network, ProbeSet("whole set", (full_batch,)))
    hessian = DoubleBackward(objective)
    optimizer = build_optimizer(optim, network, kernel="foreach")
    eigenvectors: list[Tensor] = []
    for update in range(1, updates + 1):
        for p, gradient in zip(objective.parameters, objective.gradients_of_sum(full_batch), strict=True):
            p.grad = gradient / NUM_EXAMPLES
        optimizer.step()
        if update % every == 0:
            with hessian.graphs_kept():
                scale = compute_stability_scale(optimizer, objective.parameters)
                extremes, eigenvectors = relative_sharpness(hessian, scale, warm_start=eigenvectors)
            yield SharpnessPoint(update, objective.loss(), extremes.top[0].value)
