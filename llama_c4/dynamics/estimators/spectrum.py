"""Trace and spectral density of a symmetric operator from products with random signs, each with its standard error.

For z with independent elements ±1, E z'f(A)z = tr f(A). With f(x) = x it is Hutchinson's estimate of the trace, whose
variance is 2 Σ_(i≠j) a_ij². With k steps of Lanczos from z, Gauss' quadrature gives z'f(A)z for every f at once
(Golub and Meurant; Ubaru, Chen and Saad 2017): exact for polynomials up to degree 2k - 1, so features of the density
narrower than the distance of its nodes do not resolve. The errors are those of the sample of z, not of the quadrature.

Letters: D parameters, k steps.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import dot
from llama_c4.dynamics.lanczos import Lanczos
from llama_c4.dynamics.linear_operators import MatVec, random_signs


@dataclass(frozen=True)
class Estimate:
    """A mean of independent samples.

    Attributes:
        value: The mean.
        error: Its standard error; NaN for a single sample.
    """

    value: float
    error: float

    @classmethod
    def of(cls, samples: Sequence[float]) -> Estimate:
        """Mean and standard error."""
        spread = statistics.stdev(samples) if len(samples) > 1 else math.nan
        return cls(statistics.fmean(samples), spread / math.sqrt(len(samples)))


def trace(operator: MatVec, *, samples: int, seed: int = 0) -> Estimate:
    """tr A by Hutchinson's estimate; one product a sample."""
    draws = (random_signs(operator, seed, index) for index in range(samples))
    return Estimate.of([dot(z, operator(z)) for z in draws])


@dataclass(frozen=True, eq=False)
class SpectralDensity:
    """Nodes and weights of every sample; a weight is a share of the D eigenvalues.

    Attributes:
        samples: (nodes, weights), [k] float64 each; the weights of a sample add up to 1.
        size: D.
    """

    samples: tuple[tuple[Tensor, Tensor], ...]
    size: int

    def mean(self, function: Callable[[Tensor], Tensor]) -> Estimate:
        """tr f(A) / D, the mean of f over all eigenvalues; times D it is their sum."""
        return Estimate.of([float(weights @ function(nodes)) for nodes, weights in self.samples])

    def smoothed(self, grid: Tensor, *, width: float) -> tuple[Tensor, Tensor]:
        """The density over a grid, every node a normal of standard deviation `width`, and its standard error."""
        curves = torch.stack([_normal(grid[:, None] - nodes, width) @ weights for nodes, weights in self.samples])
        spread = curves.std(dim=0) if len(curves) > 1 else torch.full_like(curves[0], math.nan)
        return curves.mean(dim=0), spread / math.sqrt(len(curves))


def spectral_density(
    operator: MatVec, *, samples: int, steps: int, seed: int = 0, state: dict[str, Any] | None = None
) -> SpectralDensity:
    """Stochastic Lanczos quadrature; samples · steps products, and the memory of one basis of `steps` vectors.

    `state` is updated after every product; a call that is given what an interrupted one left continues it.
    """
    at = {} if state is None else state
    done: list[tuple[Tensor, Tensor]] = at.setdefault("samples", [])
    for index in range(len(done), samples):
        lanczos = Lanczos(operator, random_signs(operator, seed, index), capacity=steps)
        if "lanczos" in at:
            lanczos.load_state_dict(at["lanczos"])
        while not lanczos.is_exhausted:
            lanczos.advance()
            at["lanczos"] = lanczos.state_dict()
        found = lanczos.quadrature()
        # Before the next basis is made, and before the sample counts as done: an interrupt may fall between the two.
        del at["lanczos"], lanczos
        done.append(found)
    return SpectralDensity(tuple((nodes, weights) for nodes, weights in done), operator.size)


def _normal(distance: Tensor, width: float) -> Tensor:
    return torch.exp(-0.5 * (distance / width).square()) / (width * math.sqrt(2 * math.pi))
