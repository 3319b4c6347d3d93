"""Reference implementation of packed training: plain loops over workers and tensors, written from the formulas."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.model.llama import Llama, build_model

Weights = dict[str, Tensor]


def weight(name: str, n: int, t: int, i: int, j: int) -> float:
    """Return entry (i, j) of the mixing matrix of update t."""
    if n == 1 or name == "identity":
        return float(i == j)
    if name == "complete":
        return 1 / n
    if name == "one_peer_ring":
        peer = (i - 1) % n if t % 2 == 0 else (i + 1) % n
    elif name == "one_peer_exponential":
        offsets = [2**k for k in range(n) if 2**k < n]
        peer = (i - offsets[t % len(offsets)]) % n
    else:
        raise ValueError(name)
    return 0.5 * (i == j) + 0.5 * (peer == j)


@dataclass
class Worker:
    """Parameters, moments and hyperparameters of one worker."""

    model: Llama
    lr: float = 0.01
    beta1: float = 0.9
    beta2: float = 0.98
    eps: float = 1e-8
    weight_decay: float = 0.1
    grad_clip: float | None = 1.0
    m: Weights = field(default_factory=dict)
    v: Weights = field(default_factory=dict)
    count: int = 0
    loss: float = 0.0
    norm: float = 0.0

    def x(self) -> Weights:
        return {name: p.detach().clone() for name, p in self.model.named_parameters()}

    def gradient(self, tokens: Tensor, targets: Tensor) -> Weights:
        """Compute the clipped gradient of the worker's mean loss."""
        num_targets = int((targets != IGNORE_INDEX).sum())
        log_p = self.model(tokens).log_softmax(-1)
        picked = log_p.gather(-1, targets.clamp(min=0)[..., None])[..., 0]
        loss = -(picked * (targets != IGNORE_INDEX)).sum() / num_targets
        names, params = zip(*self.model.named_parameters(), strict=True)
        gradients = dict(zip(names, torch.autograd.grad(loss, params), strict=True))
        self.loss = float(loss.detach())
        self.norm = math.sqrt(sum(float(g.square().sum()) for g in gradients.values()))
        scale = 1.0 if self.grad_clip is None else min(1.0, self.grad_clip / (self.norm + 1e-6))
        return {name: g * scale for name, g in gradients.items()}

    def direction(self, g: Weights) -> Weights:
        """Update the local moments and return AdamW's bias-corrected direction."""
        self.count += 1
        u: Weights = {}
        for name, grad in g.items():
            self.m[name] = self.beta1 * self.m.get(name, torch.zeros_like(grad)) + (1 - self.beta1) * grad
            self.v[name] = self.beta2 * self.v.get(name, torch.zeros_like(grad)) + (1 - self.beta2) * grad**2
            m, v = self.m[name] / (1 - self.beta1**self.count), self.v[name] / (1 - self.beta2**self.count)
            u[name] = m / (v.sqrt() + self.eps)
        return u

    def shrink(self, name: str, lr: float) -> float:
        """Return the weight decay factor: 1 - ηλ for matrices, 1 for norm scales."""
        return 1 - lr * self.weight_decay if self.model.get_parameter(name).dim() >= 2 else 1.0

    def set(self, x: Weights) -> None:
        with torch.no_grad():
            for name, p in self.model.named_parameters():
                p.copy_(x[name])


def build_reference_workers(packed: Llama, **recipes: Sequence[Any]) -> list[Worker]:
    """Split a packed model into independent models. Each hyperparameter has one entry per worker."""
    workers = []
    for i in range(packed.num_workers or 0):
        model = build_model(
            packed.config, seed=0, device="cpu", dtype=torch.float64, attention="reference", loss="plain"
        )
        model.load_state_dict({name: p[i] for name, p in packed.state_dict().items()})
        workers.append(Worker(model, **{name: values[i] for name, values in recipes.items()}))
    return workers


def update(
    workers: list[Worker],
    batch: Batch,
    matrix: list[list[float]],
    *,
    scheme: str,
    multiplier: float,
    gamma: float = 1.0,
) -> None:
    """Update all workers on a batch [N, B, T], with the given mixing matrix and learning-rate multiplier."""
    n = len(workers)
    w = [[gamma * matrix[i][j] + (1 - gamma) * (i == j) for j in range(n)] for i in range(n)]
    x = [worker.x() for worker in workers]
    lrs = [worker.lr * multiplier for worker in workers]
    u = [worker.direction(worker.gradient(batch.tokens[i], batch.targets[i])) for i, worker in enumerate(workers)]
    for i, worker in enumerate(workers):
        new: Weights = {}
        for name in x[i]:
            if scheme == "awc":
                mixed = sum(w[i][j] * x[j][name] for j in range(n))
                new[name] = worker.shrink(name, lrs[i]) * mixed - lrs[i] * u[i][name]
            else:
                stepped = [workers[j].shrink(name, lrs[j]) * x[j][name] - lrs[j] * u[j][name] for j in range(n)]
                new[name] = sum(w[i][j] * stepped[j] for j in range(n))  # type: ignore[assignment]
        worker.new = new  # type: ignore[attr-defined]
    for worker in workers:
        worker.set(worker.new)  # type: ignore[attr-defined]
