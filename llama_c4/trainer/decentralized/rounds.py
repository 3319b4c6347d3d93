"""Mixing rounds: the gossip step of one update, x_i ← Σ_j W_ij x_j. Does not import torch.

Row i of the N × N mixing matrix W holds the weights that worker i gives to each worker. Each class represents W in a
structured form that `gossip_mixing` applies efficiently, and can expand it to a dense matrix.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

Peers = tuple[int, ...]
"""Entry i is the worker that worker i receives from, or i if it has no peer."""


@dataclass(frozen=True)
class NoMixing:
    """The identity, x_i ← x_i."""

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return W, float64 [N, N]."""
        return np.eye(num_workers)


@dataclass(frozen=True)
class Mean:
    """Global averaging, x_i ← 1/N Σ_j x_j."""

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return W, float64 [N, N]."""
        return np.full((num_workers, num_workers), 1 / num_workers)


@dataclass(frozen=True)
class Neighbours:
    """Sparse averaging with peers, x_i ← self_weight · x_i + Σ_k weight_k · x_{peers_k[i]}.

    Attributes:
        self_weight: Weight of the worker's own parameters, below 1.
        incoming: The pairs (weight_k, peers_k). These weights are positive and, with `self_weight`, sum to 1.
    """

    self_weight: float
    incoming: tuple[tuple[float, Peers], ...]

    def __post_init__(self) -> None:
        weights = [weight for weight, _ in self.incoming]
        if not weights or min(weights) <= 0 or abs(self.self_weight + math.fsum(weights) - 1) > 1e-12:
            raise ValueError(f"expected positive peer weights and a total of 1, got {self.self_weight} and {weights}")

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return W, float64 [N, N]."""
        w = self.self_weight * np.eye(num_workers)
        for weight, peers in self.incoming:
            w[np.arange(num_workers), peers] += weight
        return w


@dataclass(frozen=True, eq=False)  # compared and hashed by identity: arrays are not hashable
class Dense:
    """An arbitrary mixing matrix whose rows sum to 1, x_i ← Σ_j weights[i, j] x_j.

    Attributes:
        weights: W, float64 [N, N]. Must not be modified.
    """

    weights: np.ndarray

    def matrix(self, num_workers: int) -> np.ndarray:
        """Return a copy of W, float64 [N, N]."""
        if self.weights.shape != (num_workers, num_workers):
            raise ValueError(f"a matrix of shape {self.weights.shape} cannot mix {num_workers} workers")
        return self.weights.copy()


Round = NoMixing | Mean | Neighbours | Dense
