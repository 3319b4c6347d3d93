"""The objective under study: the mean loss over a fixed set of batches (the probe set), as a function of the weights.

L(θ) is the sum of all token losses divided by the number of tokens, in nats per token. Tokens whose target is
`IGNORE_INDEX` do not count. Batches may differ in size; the result is never a mean of batch means. All losses,
gradients and Hessians in this package use this objective, so measurements at different updates use the same tokens.

Notation: D = number of parameters.
"""

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

import torch
from torch import Tensor, nn

from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.dynamics.flat_params import FlatLayout
from llama_c4.dynamics.passes import LOCAL_PASSES, Passes, PassResult


class LossModel(Protocol):
    """A single model (not several workers stacked along a leading dimension) that exposes a summed loss."""

    def loss_sum(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Compute the summed loss over all non-ignored targets."""

    def named_parameters(self) -> Iterator[tuple[str, nn.Parameter]]:
        """Yield each parameter once, with its name."""


@dataclass(frozen=True, eq=False)
class ProbeSet:
    """A named, fixed set of batches, reused at every update so that measurements are comparable.

    Attributes:
        name: Identifies the set in records.
        batches: At least one batch, each with at least one non-ignored target.

    Raises:
        ValueError: There are no batches, or a batch's `num_targets` is zero or does not match its targets.
    """

    name: str
    batches: tuple[Batch, ...]

    def __post_init__(self) -> None:
        if not self.batches:
            raise ValueError(f"probe set {self.name} has no batches")
        for index, batch in enumerate(self.batches):
            num_valid = int((batch.targets != IGNORE_INDEX).sum())
            if num_valid != batch.num_targets or not num_valid:
                raise ValueError(
                    f"probe set {self.name}: batch {index} has {num_valid} predicted tokens and "
                    f"num_targets={batch.num_targets}; expected equal, positive counts"
                )

    @property
    def num_targets(self) -> int:
        """Total number of non-ignored targets: the number of tokens in the loss."""
        return sum(batch.num_targets for batch in self.batches)

    @cached_property
    def digest(self) -> str:
        """SHA-256 of each sequence's length, tokens and targets, in order. Independent of the batching."""
        digest = hashlib.sha256()
        for batch in self.batches:
            sequences = torch.stack((batch.tokens, batch.targets), dim=1).cpu().numpy()  # [sequences, 2, length]
            for sequence in sequences:
                digest.update(f"{sequence.shape[-1]}:".encode() + sequence.tobytes())
        return digest.hexdigest()

    @property
    def label(self) -> str:
        """The name and the start of the digest, which identify the set in records."""
        return f"{self.name}:{self.digest[:16]}"

    def halves(self) -> tuple[ProbeSet, ProbeSet]:
        """Split the set into even and odd batches, so that a trend along the set affects both halves equally.

        Raises:
            ValueError: There is only one batch.
        """
        if len(self.batches) < 2:
            raise ValueError(f"probe set {self.name} has only one batch and cannot be split into halves")
        return (
            ProbeSet(f"{self.name}/even", self.batches[::2]),
            ProbeSet(f"{self.name}/odd", self.batches[1::2]),
        )


@dataclass(frozen=True)
class SplitHalf:
    """A statistic whose sampling error is estimated from its values on the even and the odd half of the data.

    Attributes:
        value: Value on the whole probe set.
        even: Value on the even half.
        odd: Value on the odd half.
    """

    value: float
    even: float
    odd: float

    @property
    def error(self) -> float:
        """|even - odd| / 2, an estimate of the standard error of `value` with one degree of freedom.

        Each half has twice the variance of `value`, so half their difference has the same variance as `value`. A
        statistic that is not a mean, such as the largest eigenvalue, is also biased on small sets; this estimate does
        not capture that bias.
        """
        return abs(self.even - self.odd) / 2


class Objective:
    """Mean loss of a model over a probe set, at the model's current weights.

    Computation uses the caller's autocast and TF32 settings (see `twice_differentiable`). It does not modify `.grad` or
    any random number generator.

    Args:
        model: Only first derivatives are required, so the model may use hand-written backward passes.
        probe_set: Must be on the model's device.
        passes: Runs the passes over the batches, in this process or split across ranks.

    Attributes:
        layout: Flat layout of the model's parameters.
        parameters: The model's trainable parameters (not copies), in layout order.

    Raises:
        ValueError: The model has no parameters, or they have mixed dtypes.
    """

    def __init__(self, model: LossModel, probe_set: ProbeSet, passes: Passes = LOCAL_PASSES) -> None:
        named_parameters = {name: p for name, p in model.named_parameters() if p.requires_grad}
        if len({p.dtype for p in named_parameters.values()}) != 1:
            raise ValueError("expected a model with at least one parameter and a single parameter dtype")
        self.model = model
        self.probe_set = probe_set
        self.passes = passes
        self.layout = FlatLayout.from_shapes({name: p.shape for name, p in named_parameters.items()})
        self.parameters: list[nn.Parameter] = list(named_parameters.values())
        self.size = self.layout.size
        self.dtype = self.parameters[0].dtype
        self.device = self.parameters[0].device

    def halves(self) -> list[Objective]:
        """Build the objectives on the two halves of the probe set; see `ProbeSet.halves`."""
        return [Objective(self.model, half, self.passes) for half in self.probe_set.halves()]

    def weights(self) -> Tensor:
        """Return a flat copy of the weights, [D]."""
        return self.layout.flatten(self.parameters)

    @torch.no_grad()
    def loss(self) -> float:
        """Compute L in nats per token, accumulating over batches in float64."""
        sums = (float(self.model.loss_sum(b.tokens, b.targets)) for b in self.probe_set.batches)
        return math.fsum(sums) / self.probe_set.num_targets

    def gradient(self) -> Tensor:
        """Compute ∇L, [D], in the dtype of the parameters."""
        return self.wide_gradient().to(self.dtype)

    def wide_gradient(self) -> Tensor:
        """Compute ∇L, [D], like `gradient`, but return it in float64 ("wide") without rounding to the model's dtype."""
        total, _ = self.passes.run(self._sum_gradients, self.probe_set.batches)
        assert total is not None
        return total

    def _sum_gradients(self, batches: Sequence[Batch]) -> PassResult:
        total = self.zeros()
        for batch in batches:
            self.add(total, self.gradients_of_sum(batch), over=self.probe_set.num_targets)
        return total, []

    def batch_gradients(self) -> Iterator[tuple[Tensor, Batch]]:
        """Yield (gradient of the batch's mean loss [D], batch) for each batch."""
        for batch in self.probe_set.batches:
            total = self.zeros()
            self.add(total, self.gradients_of_sum(batch), over=batch.num_targets)
            yield total.to(self.dtype), batch

    def gradients_of_sum(self, batch: Batch, *, create_graph: bool = False) -> tuple[Tensor, ...]:
        """Compute the gradient of one batch's *summed* loss for each parameter."""
        with torch.enable_grad():
            loss = self.model.loss_sum(batch.tokens, batch.targets)
            gradients = torch.autograd.grad(loss, self.parameters, create_graph=create_graph, materialize_grads=True)
            return tuple(g.to_dense() for g in gradients)

    def zeros(self, dtype: torch.dtype = torch.float64) -> Tensor:
        """Allocate a zero accumulator, [D]."""
        return torch.zeros(self.size, dtype=dtype, device=self.device)

    def add(self, total: Tensor, tensors: Sequence[Tensor], *, over: int) -> None:
        """Add `tensors / over` to the flat accumulator `total` [D], in the precision of `total`."""
        for total_view, tensor in zip(self.layout.views(total), tensors, strict=True):
            total_view.add_(tensor.detach(), alpha=1.0 / over)

    @contextmanager
    def moving(self) -> Iterator[Callable[[Tensor, float], None]]:
        """Yield a function (direction [D], step) that sets the weights to θ + step · direction.

        θ is the weights on entry. The sum is rounded once, to the dtype of the parameters. On exit, including after an
        error, the weights are restored bit-exactly from a copy; subtracting the step would introduce rounding error.
        """
        originals = [p.detach().clone() for p in self.parameters]

        @torch.no_grad()
        def move(direction: Tensor, step: float) -> None:
            for p, original, component in zip(self.parameters, originals, self.layout.views(direction), strict=True):
                p.copy_(original).add_(component, alpha=step)

        try:
            yield move
        finally:
            with torch.no_grad():
                for p, original in zip(self.parameters, originals, strict=True):
                    p.copy_(original)
