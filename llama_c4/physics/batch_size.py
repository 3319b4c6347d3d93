"""Below the noise scale, twice the batch takes half of the updates.

With learning rates tuned for each batch size B, the updates to a loss are S = S_min (1 + B_noise / B): few targets an
update are averaging, and only beyond B_noise are more of them wasted (McCandlish et al. 2018, arXiv 1812.06162). The
expected loss is what falls, so it is the mean over many replicas, each with its own fresh examples.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from llama_c4.dynamics.estimators.gradient_noise import NoiseScale, noise_scale
from llama_c4.physics.network import TanhNetwork

SIZES, GAIN, LABEL_NOISE = (2, 16, 1), 2.0, 1.0
TARGET = 0.03
"""Loss to reach, as a part of the first one; the noise of the labels, which nothing can learn, is not counted."""
LARGEST_LR = 0.8
"""Best for batches far beyond the noise scale."""
MOST_UPDATES = 1000
POPULATION = 256
"""Examples without noise, on which the loss is measured."""


def tuned_updates(batch_size: int, *, b_noise: float, replicas: int, seed: int = 0) -> float:
    """Updates to the target at the best of three learning rates, which stand about LARGEST_LR / (1 + B_noise / B)."""
    middle = LARGEST_LR / (1 + b_noise / batch_size)
    lrs = [middle * ratio for ratio in (math.sqrt(0.5), 1.0, math.sqrt(2.0))]
    return min(updates_to_loss(batch_size, lrs, replicas=replicas, seed=seed))


def updates_to_loss(batch_size: int, lrs: Sequence[float], *, replicas: int, seed: int = 0) -> list[float]:
    """How long gradient descent on fresh examples takes for each learning rate, in updates.

    It ends where the expected loss crosses the target, between two updates by interpolation; infinite where others were
    twice as fast, or after MOST_UPDATES.
    """
    random = torch.Generator().manual_seed(seed)
    network, teacher = _student_and_teacher(random, replicas=replicas * len(lrs))
    x = torch.randn(POPULATION, SIZES[0], generator=random)
    labels = teacher(x)
    rates = torch.tensor(lrs).repeat_interleave(replicas)[:, None, None]
    losses = [_losses(network, x, labels).view(len(lrs), replicas).mean(1)]
    goal = TARGET * losses[0]
    reached = torch.full((len(lrs),), math.inf)
    while len(losses) <= min(2 * float(reached.min()), MOST_UPDATES):
        fresh, noisy = _examples(teacher, (replicas * len(lrs), batch_size), random)
        _descend(network, fresh, noisy, rates / batch_size)
        losses.append(_losses(network, x, labels).view(len(lrs), replicas).mean(1))
        before, now = losses[-2:]
        crossing = len(losses) - 2 + (before - goal) / (before - now)
        reached = torch.where((now < goal) & reached.isinf(), crossing, reached)
    return reached.tolist()


def noise_scale_at_target(*, examples: int, seed: int = 0) -> NoiseScale:
    """The noise scale, in examples, of a network that has just reached the target without noise."""
    random = torch.Generator().manual_seed(seed)
    network, teacher = _student_and_teacher(random, replicas=1)
    x = torch.randn(POPULATION, SIZES[0], generator=random)
    labels = teacher(x)
    goal = TARGET * _losses(network, x, labels)
    while _losses(network, x, labels) > goal:
        _descend(network, x[None], labels[None], torch.tensor(0.1 / POPULATION))
    fresh, noisy = _examples(teacher, (examples,), random)
    single = TanhNetwork(SIZES, random, replicas=examples)  # one replica an example gives its own gradient
    single.load_state_dict({name: w.expand(examples, *w.shape[1:]) for name, w in network.state_dict().items()})
    gradients = torch.autograd.grad(single.loss_sum(fresh[:, None], noisy[:, None]), list(single.parameters()))
    each = torch.cat([gradient.flatten(1) for gradient in gradients], dim=1).double()
    mean_square = float(each.mean(0).square().sum())
    return noise_scale(each.square().sum(1).numpy(), np.ones(examples), mean_square)


def _student_and_teacher(random: torch.Generator, *, replicas: int) -> tuple[TanhNetwork, TanhNetwork]:
    return TanhNetwork(SIZES, random, replicas=replicas), TanhNetwork(SIZES, random, gain=GAIN)


@torch.no_grad()
def _examples(teacher: TanhNetwork, shape: tuple[int, ...], random: torch.Generator) -> tuple[Tensor, Tensor]:
    """Inputs [*shape, inputs] and noisy labels [*shape]."""
    x = torch.randn(*shape, SIZES[0], generator=random)
    return x, teacher(x) + LABEL_NOISE * torch.randn(shape, generator=random)


def _descend(network: TanhNetwork, x: Tensor, labels: Tensor, rates: Tensor) -> None:
    weights = list(network.parameters())
    gradients = torch.autograd.grad(network.loss_sum(x, labels), weights)
    with torch.no_grad():
        for weight, gradient in zip(weights, gradients, strict=True):
            weight.sub_(rates * gradient)


@torch.no_grad()
def _losses(network: TanhNetwork, x: Tensor, labels: Tensor) -> Tensor:
    """Mean loss of every replica, [replicas]."""
    return (network(x) - labels).square().mean(-1) / 2
