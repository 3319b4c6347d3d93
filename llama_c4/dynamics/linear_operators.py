"""Symmetric linear operators on flat vectors, with wrappers for diagonal blocks and diagonal scaling.

A `MatVec` is a matrix-free operator v ↦ A v on [D]. The curvature operators in `hvp` and the wrappers here all
implement it. Lanczos and the trace and density estimators accept any of them.

Notation: D = number of parameters, D_B = number of parameters in a diagonal block.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import FlatLayout, dot, norm
from llama_c4.runtime.seeding import make_generator


class VectorSpace(Protocol):
    """Size, dtype and device of flat vectors [D]. Implemented by operators and by `Objective`."""

    size: int
    dtype: torch.dtype
    device: torch.device


class MatVec(VectorSpace, Protocol):
    """A symmetric linear operator, given by its matrix-vector product."""

    def __call__(self, vector: Tensor) -> Tensor:
        """Compute A v as a new tensor, [D] → [D]."""


class DiagonalBlock:
    """Diagonal block of an operator for a subset of the tensors: v ↦ E' A E v, where E pads with zeros.

    Vectors contain only these tensors, [D_B] in layout order, so the other tensors add no zero eigenvalues. By
    eigenvalue interlacing, λ_max of a Hessian block is at most λ_max of the full Hessian. A block-diagonal
    approximation can have O(1) error (Granziol and Juarev 2026, arXiv 2602.00816), so also report the fraction of the
    curvature that comes from off-diagonal blocks (see `estimators.directional_curvature`).

    Args:
        operator: The full operator A.
        layout: Position of each parameter tensor in a flat vector [D].
        names: Names of the tensors in the block.
    """

    def __init__(self, operator: MatVec, layout: FlatLayout, names: Sequence[str]) -> None:
        self._operator = operator
        self._layout = layout
        self._names = [name for name in layout.slices if name in names]
        self.size = sum(layout.slices[name].size for name in self._names)
        self.dtype, self.device = operator.dtype, operator.device

    def __call__(self, vector: Tensor) -> Tensor:
        """Compute E' A E v."""
        product = self._operator(self.embed(vector))
        return torch.cat([self._layout.view(product, name).reshape(-1) for name in self._names])

    def embed(self, vector: Tensor) -> Tensor:
        """Compute E v, [D_B] → [D]."""
        full_vector = vector.new_zeros(self._layout.size)
        parts = vector.split([self._layout.slices[name].size for name in self._names])
        for name, part in zip(self._names, parts, strict=True):
            destination = self._layout.view(full_vector, name)
            destination.copy_(part.view(destination.shape))
        return full_vector


class ScaledOperator:
    """S A S for a diagonal matrix S. This is the symmetrized form of S² A and has the same eigenvalues.

    Args:
        operator: A.
        scale: Diagonal of S, [D]. A zero excludes that element.
    """

    def __init__(self, operator: MatVec, scale: Tensor) -> None:
        self._operator = operator
        self._scale = scale.to(operator.dtype)
        self.size, self.dtype, self.device = operator.size, operator.dtype, operator.device

    def __call__(self, vector: Tensor) -> Tensor:
        """Compute S A S v."""
        return self._operator(vector * self._scale).mul_(self._scale)


class HookedOperator:
    """Wrapper that calls a hook before every product, to report progress or interrupt a long iteration."""

    def __init__(self, operator: MatVec, pre_hook: Callable[[], None]) -> None:
        self._operator = operator
        self._pre_hook = pre_hook
        self.size, self.dtype, self.device = operator.size, operator.dtype, operator.device

    def __call__(self, vector: Tensor) -> Tensor:
        """Call the hook, then compute A v."""
        self._pre_hook()
        return self._operator(vector)


@dataclass(frozen=True)
class OperatorNoise:
    """Deviation of an operator from a deterministic symmetric matrix. Both values are NaN if A v = 0.

    Attributes:
        repeat: Relative difference between two evaluations of A v; 0 if they are bit-identical.
        asymmetry: |u'Av - v'Au| / (|u| |A v|) for independent random u and v.
    """

    repeat: float
    asymmetry: float


def operator_noise(operator: MatVec, *, seed: int = 0) -> OperatorNoise:
    """Measure an operator's noise floor, which limits the accuracy of its eigenvalues. Takes three products."""
    u = random_direction(operator, seed, index=0)
    v = random_direction(operator, seed, index=1)
    product_u = operator(u)
    product_v = operator(v)
    repeated_v = operator(v)
    product_norm = norm(product_v) or math.nan
    return OperatorNoise(
        repeat=norm(repeated_v - product_v) / product_norm,
        asymmetry=abs(dot(u, product_v) - dot(v, product_u)) / (norm(u) * product_norm),
    )


def random_direction(space: VectorSpace, seed: int, index: int = 0) -> Tensor:
    """Sample a standard normal vector [D] on the CPU, so that it is the same for every device and precision."""
    rng = make_generator(seed, "direction", index)
    return torch.randn(space.size, generator=rng).to(space.device, space.dtype)


def random_signs(space: VectorSpace, seed: int, index: int = 0) -> Tensor:
    """Sample a Rademacher vector [D] (independent elements ±1) on the CPU."""
    rng = make_generator(seed, "signs", index)
    bits = torch.randint(0, 2, (space.size,), generator=rng)
    return bits.mul_(2).sub_(1).to(space.device, space.dtype)
