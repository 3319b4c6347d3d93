"""A tiny tanh MLP without biases, with a scalar output and squared loss, for experiments with thousands of updates.

Replicas of the network are trained in parallel along a leading dimension.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn


class TanhNetwork(nn.Module):
    """x ↦ tanh(… tanh(x W_1) …) W_n. One example plays the role of one predicted token in a language model.

    Args:
        sizes: Input size, hidden sizes, and 1 for the output.
        generator: Samples the weights from a normal distribution with standard deviation gain / sqrt(fan-in).
        gain: Gain of the hidden layers. Above 1, the function is harder to learn.
        replicas: Number of replicas, all with the same initial weights. None omits the leading dimension.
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
