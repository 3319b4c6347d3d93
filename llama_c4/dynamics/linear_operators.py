"""Symmetric operators on flat vectors, and what is made of one by taking a block and by scaling.

A `MatVec` is v ↦ A v on [D]. Hessians (`hvp`, `finite_differences`, `gauss_newton`) are such operators, and so are a
block of one and a scaled one; Lanczos, traces and densities take any of them.

Letters: D parameters, D_B those of a block.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, dot, norm
from llama_c4.runtime.seeding import generator


class Space(Protocol):
    """Vectors [D] of one dtype and device: those of an operator, or the weights of an `Objective`."""

    @property
    def size(self) -> int:
        """D."""

    @property
    def dtype(self) -> torch.dtype:
        """Of the vectors."""

    @property
    def device(self) -> torch.device:
        """Of the vectors."""


class MatVec(Space, Protocol):
    """A symmetric linear operator on the vectors of a space."""

    def __call__(self, vector: Tensor) -> Tensor:
        """A v, [D] → [D]; a new tensor."""


class DiagonalBlock:
    """The diagonal block of an operator that belongs to some tensors: v ↦ E' A E v, where E fills up with zeros.

    Its vectors hold these tensors alone, [D_B] in the order of the layout, so no zeros of the others enter its
    spectrum. For a Hessian, λ_max of a block is at most that of the whole (interlacing). A block-diagonal Hessian can
    err at order one (Granziol and Juarev 2026, arXiv 2602.00816): quote a block with the cross-block share of
    `directional`.

    Args:
        names: Tensors of the block.
    """

    def __init__(self, operator: MatVec, layout: FlatLayout, names: Sequence[str]) -> None:
        self._operator, self._layout = operator, layout
        self._names = [name for name in layout.places if name in names]
        self.size = sum(layout.places[name].size for name in self._names)
        self.dtype, self.device = operator.dtype, operator.device

    def __call__(self, vector: Tensor) -> Tensor:
        """E' A E v."""
        return self._cut(self._operator(self.embedded(vector)))

    def embedded(self, vector: Tensor) -> Tensor:
        """E v: [D_B] → [D]."""
        whole = vector.new_zeros(self._layout.size)
        parts = vector.split([self._layout.places[name].size for name in self._names])
        for name, part in zip(self._names, parts, strict=True):
            self._layout.view(whole, name).copy_(part.view(self._layout.places[name].shape))
        return whole

    def _cut(self, vector: Tensor) -> Tensor:
        return torch.cat([self._layout.view(vector, name).reshape(-1) for name in self._names])


class Scaled:
    """S A S for a diagonal S: the symmetric form of S² A, which has the same eigenvalues.

    Args:
        scale: Diagonal of S, [D]; 0 takes an element out.
    """

    def __init__(self, operator: MatVec, scale: Tensor) -> None:
        self._operator, self._scale = operator, scale.to(operator.dtype)
        self.size, self.dtype, self.device = operator.size, operator.dtype, operator.device

    def __call__(self, vector: Tensor) -> Tensor:
        """S A S v."""
        return self._operator(vector * self._scale).mul_(self._scale)


class Watched:
    """An operator with a call before every product: there a long search can be told of, and cut short."""

    def __init__(self, operator: MatVec, before: Callable[[], None]) -> None:
        self._operator, self._before = operator, before
        self.size, self.dtype, self.device = operator.size, operator.dtype, operator.device

    def __call__(self, vector: Tensor) -> Tensor:
        """A v."""
        self._before()
        return self._operator(vector)


@dataclass(frozen=True)
class OperatorNoise:
    """How far an operator is from being a fixed symmetric matrix.

    Attributes:
        repeat: |A v - (A v again)| / |A v|; 0 where the same product is the same bit for bit.
        asymmetry: |u'Av - v'Au| / (|u| |A v|), for independent random u and v; both NaN where A v = 0.
    """

    repeat: float
    asymmetry: float


def operator_noise(operator: MatVec, *, seed: int = 0) -> OperatorNoise:
    """Measure the noise floor of an operator by three products; an eigenvalue is no better than this."""
    u, v = (random_direction(operator, seed, index) for index in range(2))
    left, right, again = operator(u), operator(v), operator(v)
    size = norm(right) or math.nan
    return OperatorNoise(
        repeat=norm(again - right) / size,
        asymmetry=abs(dot(u, right) - dot(v, left)) / (norm(u) * size),
    )


def random_direction(space: Space, seed: int, index: int = 0) -> Tensor:
    """Independent standard normal elements, [D], drawn on the CPU: the same on every device and for every precision."""
    return _to(torch.randn(space.size, generator=generator(seed, "direction", index)), space)


def random_signs(space: Space, seed: int, index: int = 0) -> Tensor:
    """Independent elements ±1 (Rademacher), [D], drawn on the CPU."""
    random = generator(seed, "signs", index)
    return _to(torch.randint(0, 2, (space.size,), generator=random).mul_(2).sub_(1), space)


def _to(vector: Tensor, space: Space) -> Tensor:
    return vector.to(device=space.device, dtype=space.dtype)
