"""Stochastic estimates of the trace and spectral density of a symmetric operator, with standard errors.

For a Rademacher vector z (independent elements ±1), E z'f(A)z = tr f(A). With f(x) = x this is Hutchinson's trace
estimator, whose variance is 2 Σ_(i≠j) a_ij². After k Lanczos steps from z, Gauss quadrature approximates z'f(A)z for
every f at once (Golub and Meurant; Ubaru, Chen and Saad 2017). It is exact for polynomials up to degree 2k - 1, so
features of the density narrower than the node spacing are not resolved. The standard errors cover the sampling of z,
not the quadrature error.

Notation: D = number of parameters, k = Lanczos steps.
"""

import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from llama_c4.dynamics.lanczos import Lanczos
from llama_c4.dynamics.linear_operators import MatVec, random_signs


@dataclass(frozen=True)
class Estimate:
    """Mean of independent samples.

    Attributes:
        value: Sample mean.
        error: Standard error; NaN for a single sample.
    """

    value: float
    error: float

    @classmethod
    def from_samples(cls, samples: Sequence[float]) -> Estimate:
        """Compute the mean and its standard error."""
        std = statistics.stdev(samples) if len(samples) > 1 else math.nan
        return cls(statistics.fmean(samples), std / math.sqrt(len(samples)))


@dataclass(frozen=True, eq=False)
class SpectralDensity:
    """Quadrature nodes and weights for each random vector. A weight is a fraction of the D eigenvalues.

    Attributes:
        samples: (nodes, weights) pairs, each [k] float64. The weights of a sample sum to 1.
        size: D.
    """

    samples: tuple[tuple[Tensor, Tensor], ...]
    size: int

    def mean(self, function: Callable[[Tensor], Tensor]) -> Estimate:
        """Estimate tr f(A) / D, the mean of f over all eigenvalues."""
        return Estimate.from_samples([float(weights @ function(nodes)) for nodes, weights in self.samples])

    def smooth(self, grid: Tensor, *, width: float) -> tuple[Tensor, Tensor]:
        """Return the density on a grid and its standard error, using Gaussian kernels of standard deviation `width`."""
        densities = []
        for nodes, weights in self.samples:
            kernels = _gaussian_density(grid[:, None] - nodes, width)  # [grid, k]
            densities.append(kernels @ weights)
        curves = torch.stack(densities)  # [samples, grid]
        std = curves.std(dim=0) if len(curves) > 1 else torch.full_like(curves[0], math.nan)
        return curves.mean(dim=0), std / math.sqrt(len(curves))


def spectral_density(
    operator: MatVec, *, samples: int, steps: int, seed: int = 0, state: dict[str, Any] | None = None
) -> SpectralDensity:
    """Estimate the spectral density by stochastic Lanczos quadrature.

    Costs samples · steps matrix-vector products and the memory for one basis of `steps` vectors. `state` is updated in
    place after every product. Pass the dict of an interrupted call to resume it.
    """
    search_state = {} if state is None else state
    finished_samples: list[tuple[Tensor, Tensor]] = search_state.setdefault("samples", [])
    for index in range(len(finished_samples), samples):
        lanczos = Lanczos(operator, random_signs(operator, seed, index), capacity=steps)
        if "lanczos" in search_state:
            lanczos.load_state_dict(search_state["lanczos"])
        while not lanczos.is_exhausted:
            lanczos.advance()
            search_state["lanczos"] = lanczos.state_dict()
        quadrature = lanczos.quadrature()
        # Free the basis before allocating the next one. Do so before recording the sample, in case of an interrupt.
        del search_state["lanczos"], lanczos
        finished_samples.append(quadrature)
    return SpectralDensity(tuple((nodes, weights) for nodes, weights in finished_samples), operator.size)


def _gaussian_density(distance: Tensor, width: float) -> Tensor:
    return torch.exp(-0.5 * (distance / width).square()) / (width * math.sqrt(2 * math.pi))
