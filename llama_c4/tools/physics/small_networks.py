"""Reproduce the critical batch size and the edge of stability on tiny tanh MLPs, which afford thousands of updates.

Each experiment checks one of our estimators against a published law:

- Gradient noise. With the learning rate tuned for each batch size B, reaching a given loss takes
  S = S_min (1 + B_noise / B) updates. Below B_noise, a larger batch averages out noise; above it, the extra examples
  are mostly wasted (McCandlish et al. 2018, arXiv 1812.06162). The task is to fit a small MLP (the student) to the
  noisy outputs of a random MLP (the teacher). The law describes the expected loss, so we average over many replicas of
  the student that each draw fresh examples.
- Sharpness. While full-batch training is stable, the optimizer moves toward regions of higher curvature. Once the
  preconditioned sharpness reaches the threshold in `optim.stability_threshold`, the iterates oscillate along the top
  eigenvector. This holds the sharpness at the threshold while the loss keeps falling (Cohen et al. 2021, 2022: arXiv
  2103.00065, 2207.14484).
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from llama_c4.config.schema import OptimConfig
from llama_c4.data.batch import Batch
from llama_c4.dynamics.estimators.gradient_noise import NoiseScale, noise_scale
from llama_c4.dynamics.estimators.sharpness import relative_sharpness
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.stability_threshold import compute_stability_scale


class TanhNetwork(nn.Module):
    """x ↦ tanh(… tanh(x W_1) …) W_n. One example plays the role of one predicted token in a language model.

    Args:
        sizes: Input size, hidden sizes, and 1 for the output.
        generator: Samples the weights from a normal distribution with standard deviation gain / sqrt(fan-in).
        gain: Gain of the hidden layers. Above 1, the function is harder to learn.
        replicas: Number of replicas, all with the same initial weights. They train in parallel along a
            leading dimension, which None omits.
    """

    def __init__(
        self, sizes: Sequence[int], generator: torch.Generator, *, gain: float = 1.0, replicas: int | None = None
    ) -> None:
        super().__init__()
        gains = [gain] * (len(sizes) - 2) + [1.0]
        weights = [
            torch.randn(inputs, outputs, generator=generator) * (layer_gain / math.sqrt(inputs))
            for inputs, outputs, layer_gain in zip(sizes, sizes[1:], gains, strict=False)
        ]
        if replicas is not None:
            weights = [weight.expand(replicas, *weight.shape).clone() for weight in weights]
        self.weights = nn.ParameterList(weights)

    def forward(self, x: Tensor) -> Tensor:
        """Map inputs [examples, inputs] to outputs [examples]. Replicas add a leading dimension."""
        *hidden, last = self.weights
        for weight in hidden:
            x = torch.tanh(x @ weight)
        return (x @ last).squeeze(-1)

    def loss_sum(self, x: Tensor, labels: Tensor) -> Tensor:
        """Compute the scalar Σ (output - label)² / 2 over all examples and replicas."""
        return (self(x) - labels).square().sum() / 2


# --- critical batch size ----------------------------------------------------------------------------------------------

LAYER_SIZES = (2, 16, 1)
GAIN = 2.0
LABEL_NOISE = 1.0
TARGET_LOSS_FRACTION = 0.03
"""Target loss as a fraction of the initial loss, excluding the irreducible label noise."""
LARGEST_LR = 0.8
"""Optimal learning rate for batch sizes far above the noise scale."""
MAX_UPDATES = 1000
NUM_TEST_EXAMPLES = 256
"""Number of noise-free examples on which the loss is evaluated."""


def count_updates_with_tuned_lr(batch_size: int, *, b_noise: float, replicas: int, seed: int = 0) -> float:
    """Return the fewest updates to the target loss over three learning rates around LARGEST_LR / (1 + B_noise / B)."""
    center_lr = LARGEST_LR / (1 + b_noise / batch_size)
    lrs = [center_lr * ratio for ratio in (math.sqrt(0.5), 1.0, math.sqrt(2.0))]
    return min(count_updates_to_loss(batch_size, lrs, replicas=replicas, seed=seed))


def count_updates_to_loss(batch_size: int, lrs: Sequence[float], *, replicas: int, seed: int = 0) -> list[float]:
    """Count the SGD updates on fresh examples until the expected loss reaches the target, for each learning rate.

    The crossing point is interpolated between updates. The count is infinite if it would exceed twice the best count,
    or `MAX_UPDATES`.
    """
    rng = torch.Generator().manual_seed(seed)
    network, teacher = _build_student_and_teacher(rng, replicas=replicas * len(lrs))
    x = torch.randn(NUM_TEST_EXAMPLES, LAYER_SIZES[0], generator=rng)
    labels = teacher(x)
    replica_lrs = torch.tensor(lrs).repeat_interleave(replicas)[:, None, None]  # broadcasts over a weight matrix

    losses = [_compute_losses(network, x, labels).view(len(lrs), replicas).mean(1)]  # per update, [len(lrs)]
    target_loss = TARGET_LOSS_FRACTION * losses[0]
    crossed_at = torch.full((len(lrs),), math.inf)
    while len(losses) <= min(2 * float(crossed_at.min()), MAX_UPDATES):
        inputs, noisy_labels = _sample_examples(teacher, (replicas * len(lrs), batch_size), rng)
        _sgd_step(network, inputs, noisy_labels, replica_lrs / batch_size)
        losses.append(_compute_losses(network, x, labels).view(len(lrs), replicas).mean(1))

        previous, current = losses[-2:]
        previous_update = len(losses) - 2
        crossing = previous_update + (previous - target_loss) / (previous - current)
        is_first_crossing = (current < target_loss) & crossed_at.isinf()
        crossed_at = torch.where(is_first_crossing, crossing, crossed_at)
    return crossed_at.tolist()


def measure_noise_scale_at_target(*, examples: int, seed: int = 0) -> NoiseScale:
    """Measure the gradient noise scale, in examples, after noise-free training has just reached the target loss."""
    rng = torch.Generator().manual_seed(seed)
    network, teacher = _build_student_and_teacher(rng, replicas=1)
    x = torch.randn(NUM_TEST_EXAMPLES, LAYER_SIZES[0], generator=rng)
    labels = teacher(x)
    target_loss = TARGET_LOSS_FRACTION * _compute_losses(network, x, labels)
    while _compute_losses(network, x, labels) > target_loss:
        _sgd_step(network, x[None], labels[None], torch.tensor(0.1 / NUM_TEST_EXAMPLES))

    inputs, noisy_labels = _sample_examples(teacher, (examples,), rng)
    per_example = TanhNetwork(LAYER_SIZES, rng, replicas=examples)  # one replica per example
    replicated = {name: weight.expand(examples, *weight.shape[1:]) for name, weight in network.state_dict().items()}
    per_example.load_state_dict(replicated)
    loss = per_example.loss_sum(inputs[:, None], noisy_labels[:, None])
    gradients = torch.autograd.grad(loss, list(per_example.parameters()))

    example_gradients = torch.cat([gradient.flatten(1) for gradient in gradients], dim=1).double()  # [examples, D]
    squared_norms = example_gradients.square().sum(1).numpy()
    squared_norm_of_mean = float(example_gradients.mean(0).square().sum())
    return noise_scale(squared_norms, np.ones(examples), squared_norm_of_mean)


def _build_student_and_teacher(rng: torch.Generator, *, replicas: int) -> tuple[TanhNetwork, TanhNetwork]:
    student = TanhNetwork(LAYER_SIZES, rng, replicas=replicas)
    teacher = TanhNetwork(LAYER_SIZES, rng, gain=GAIN)
    return student, teacher


@torch.no_grad()
def _sample_examples(teacher: TanhNetwork, shape: tuple[int, ...], rng: torch.Generator) -> tuple[Tensor, Tensor]:
    """Sample inputs [*shape, inputs] and noisy labels [*shape]."""
    x = torch.randn(*shape, LAYER_SIZES[0], generator=rng)
    return x, teacher(x) + LABEL_NOISE * torch.randn(shape, generator=rng)


def _sgd_step(network: TanhNetwork, x: Tensor, labels: Tensor, lrs: Tensor) -> None:
    weights = list(network.parameters())
    gradients = torch.autograd.grad(network.loss_sum(x, labels), weights)
    with torch.no_grad():
        for weight, gradient in zip(weights, gradients, strict=True):
            weight.sub_(lrs * gradient)


@torch.no_grad()
def _compute_losses(network: TanhNetwork, x: Tensor, labels: Tensor) -> Tensor:
    """Compute the mean loss of each replica, [replicas]."""
    return (network(x) - labels).square().mean(-1) / 2


# --- edge of stability ------------------------------------------------------------------------------------------------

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
