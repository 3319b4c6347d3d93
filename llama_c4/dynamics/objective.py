"""The loss that is probed: the mean over all targets of a named, fixed set of batches, as a function of the weights.

L(θ) = (1/w) Σ_i Σ_(targets of batch i) loss, with w the targets of all batches: batches may be ragged, and a mean of
means never enters. Everything of this package that needs a loss, a gradient or a Hessian takes it from here, so numbers
of different updates belong to the same tokens. w is `num_targets`; losses in nats per target.

Letters: B sequences, T tokens, D parameters, w targets.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

import torch
from torch import Tensor, nn

from llama_c4.data.batch import IGNORED, Batch
from llama_c4.dynamics.flat_params import FlatLayout


class LossModel(Protocol):
    """What is probed: an ordinary model, without a worker axis."""

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Sum of the losses of all targets that count."""

    def named_parameters(self) -> Iterator[tuple[str, nn.Parameter]]:
        """Every parameter once."""


@dataclass(frozen=True, eq=False)
class ProbeSet:
    """Batches under a name; the same at every update that is compared.

    Attributes:
        name: Stands in records.
        batches: Never empty; each has a target that counts.
    Raises:
        ValueError: no batch, or one whose `num_targets` is not the number of its targets.
    """

    name: str
    batches: tuple[Batch, ...]

    def __post_init__(self) -> None:
        if not self.batches:
            raise ValueError(f"the probe set {self.name} has no batch")
        for index, batch in enumerate(self.batches):
            counted = int((batch.targets != IGNORED).sum())
            if counted != batch.num_targets or not counted:
                raise ValueError(
                    f"batch {index} of the probe set {self.name} has {counted} targets that count and says "
                    f"{batch.num_targets}"
                )

    @property
    def num_targets(self) -> int:
        """w."""
        return sum(batch.num_targets for batch in self.batches)

    @cached_property
    def digest(self) -> str:
        """SHA-256 over length, tokens and targets of every sequence, in order; however they are cut into batches."""
        digest = hashlib.sha256()
        for batch in self.batches:
            for sequence in torch.stack((batch.tokens, batch.targets), dim=1).cpu().numpy():
                digest.update(f"{sequence.shape[-1]}:".encode() + sequence.tobytes())
        return digest.hexdigest()

    def halves(self) -> tuple[ProbeSet, ProbeSet]:
        """Batches of even and of odd position, so that a drift along the set falls into both.

        Raises:
            ValueError: there is only one batch.
        """
        if len(self.batches) < 2:
            raise ValueError(f"the probe set {self.name} has one batch and no halves")
        return (
            ProbeSet(f"{self.name}/even", self.batches[::2]),
            ProbeSet(f"{self.name}/odd", self.batches[1::2]),
        )


@dataclass(frozen=True)
class SplitHalf:
    """A probed number with its sampling error.

    Attributes:
        value: On the whole set.
        even, odd: On its halves.
    """

    value: float
    even: float
    odd: float

    @property
    def error(self) -> float:
        """|even - odd| / 2: an estimate of the standard error of `value` with one degree of freedom.

        Each half has twice the variance of the whole, so half of their difference has that of the whole. A number that
        is no mean (a largest eigenvalue) has a bias on smaller sets besides, which this does not show.
        """
        return abs(self.even - self.odd) / 2


def split_half(measure: Callable[[ProbeSet], float], probe_set: ProbeSet) -> SplitHalf:
    """Measure a number on a probe set and on both its halves."""
    even, odd = probe_set.halves()
    return SplitHalf(measure(probe_set), measure(even), measure(odd))


class Objective:
    """The mean loss of a model over a probe set, at the weights that the model has.

    It computes in the surrounding precision (see `twice_differentiable`), touches no `.grad` and no generator.

    Args:
        model: With or without second derivatives; hand-written ones have a first only.
        probe_set: On the model's device.
    Attributes:
        layout: Of the model's parameters.
        parameters: The live parameters, in order.
    Raises:
        ValueError: parameters of several dtypes, or none.
    """

    def __init__(self, model: LossModel, probe_set: ProbeSet) -> None:
        named = dict(model.named_parameters())
        if len({p.dtype for p in named.values()}) != 1:
            raise ValueError("a probed model has parameters, all of one dtype")
        self.model, self.probe_set = model, probe_set
        self.layout = FlatLayout.of({name: p.shape for name, p in named.items()})
        self.parameters: list[nn.Parameter] = list(named.values())
        self.size, self.dtype = self.layout.size, self.parameters[0].dtype
        self.device = self.parameters[0].device

    def weights(self) -> Tensor:
        """A copy of the weights, [D]."""
        return self.layout.flatten(self.parameters)

    @torch.no_grad()
    def loss(self) -> float:
        """L, nats per target; sums over batches in float64."""
        sums = (float(self.model.loss_sum(b.tokens, b.targets)) for b in self.probe_set.batches)
        return math.fsum(sums) / self.probe_set.num_targets

    def gradient(self) -> Tensor:
        """∇L, [D] in the dtype of the parameters."""
        return self.wide_gradient().to(self.dtype)

    def wide_gradient(self) -> Tensor:
        """∇L as the float64 sum over batches that it is, [D]."""
        total = self.zeros()
        for batch in self.probe_set.batches:
            self.add(total, self.gradients_of_sum(batch), over=self.probe_set.num_targets)
        return total

    def batch_gradients(self) -> Iterator[tuple[Tensor, Batch]]:
        """The gradient of every batch's own mean loss, [D], with its batch."""
        for batch in self.probe_set.batches:
            total = self.zeros()
            self.add(total, self.gradients_of_sum(batch), over=batch.num_targets)
            yield total.to(self.dtype), batch

    def gradients_of_sum(self, batch: Batch, *, create_graph: bool = False) -> tuple[Tensor, ...]:
        """Gradients of the *summed* loss of one batch, one for each parameter."""
        with torch.enable_grad():
            loss = self.model.loss_sum(batch.tokens, batch.targets)
            return torch.autograd.grad(loss, self.parameters, create_graph=create_graph, materialize_grads=True)

    def zeros(self, dtype: torch.dtype = torch.float64) -> Tensor:
        """An empty sum, [D]."""
        return torch.zeros(self.size, dtype=dtype, device=self.device)

    def add(self, total: Tensor, tensors: Sequence[Tensor], *, over: int) -> None:
        """total += tensors / over, in the precision of `total`, [D]."""
        for own, tensor in zip(self.layout.views(total), tensors, strict=True):
            own.add_(tensor.detach(), alpha=1.0 / over)

    @contextmanager
    def moving(self) -> Iterator[Callable[[Tensor, float], None]]:
        """Lend a function (direction [D], step) that puts the weights at θ + step · direction, θ being those before.

        The sum is rounded once, to the dtype of the parameters. At the end, and after an error too, the weights are
        copied back: bit for bit, where subtracting the step would round.
        """
        before = [p.detach().clone() for p in self.parameters]

        @torch.no_grad()
        def move(direction: Tensor, step: float) -> None:
            for p, origin, part in zip(self.parameters, before, self.layout.views(direction), strict=True):
                p.copy_(origin).add_(part, alpha=step)

        try:
            yield move
        finally:
            with torch.no_grad():
                for p, origin in zip(self.parameters, before, strict=True):
                    p.copy_(origin)
