"""Extreme eigenvalues of a symmetric operator by Lanczos' recurrence with full re-orthogonalisation.

    A v_j = β_(j-1) v_(j-1) + α_j v_j + β_j v_(j+1),   V'V = I,   V'A V = T (tridiagonal)

Eigenvalues θ of T approximate both ends of the spectrum first. With A symmetric, (θ, V s) has the residual
|A V s - θ V s| = β_k |s_k|, and some eigenvalue of A lies that near to θ. Rounding would bring converged eigenvalues
back as ghosts: three copies of the largest one after 120 steps of a small Llama. So every new vector is made orthogonal
to all others twice, which keeps V'V = I to rounding. No eigenvalue appears more often than the operator has it.

Memory: the basis, (k + 1) · D elements of the operator's dtype: 3.3 GB for k = 40 and 20M parameters in float32.

Letters: D parameters, k products done.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import dot, norm
from llama_c4.dynamics.linear_operators import MatVec, random_direction

EXHAUSTED = 100
"""So many units in the last place of the largest |A v| are rounding: no direction is left."""


@dataclass(frozen=True)
class Ritz:
    """An approximate eigenvalue.

    Attributes:
        value: θ.
        residual: |A x - θ x| for its unit vector x; an eigenvalue lies no further from θ than this.
        error: Estimate of |θ - λ|: residual² / gap, with the distance to the nearest other θ, once the residual is
            below half of it; the residual before.
    """

    value: float
    residual: float
    error: float


@dataclass(frozen=True)
class Extremes:
    """Both ends of a spectrum, by algebraic value: a large negative eigenvalue is at the bottom, never at the top.

    Attributes:
        top: Largest first.
        bottom: Smallest first.
        products: k.
        asymmetry: Largest part of a product A v_j that no symmetric operator has, relative to the largest |θ|.
            Rounding and noise of the operator show here; an eigenvalue is no better than this.
        is_converged: Whether all residuals are within the tolerance.
    """

    top: tuple[Ritz, ...]
    bottom: tuple[Ritz, ...]
    products: int
    asymmetry: float
    is_converged: bool


class Lanczos:
    """The recurrence, one product at a time; between two products it can be saved and restored.

    Args:
        start: Not zero, [D]; see `start_vector`.
        capacity: Most products that can be done.
    """

    def __init__(self, operator: MatVec, start: Tensor, *, capacity: int) -> None:
        self._operator = operator
        self._basis = torch.empty(capacity + 1, operator.size, dtype=operator.dtype, device=operator.device)
        torch.div(start, norm(start), out=self._basis[0])
        self._diagonal, self._beside = list[float](), list[float]()  # α, β
        self._asymmetry = self._largest = 0.0

    @property
    def products(self) -> int:
        """k."""
        return len(self._diagonal)

    @property
    def is_exhausted(self) -> bool:
        """Whether there is no further direction: capacity is used up, or the space is invariant under A."""
        return self.products + 1 == len(self._basis) or 0.0 in self._beside

    def advance(self) -> None:
        """Do one product.

        Raises:
            ValueError: the recurrence is exhausted.
            FloatingPointError: the product is not finite.
        """
        if self.is_exhausted:
            raise ValueError(f"no direction is left after {self.products} products")
        known = self._basis[: self.products + 1]
        product = self._operator(known[-1])
        size = norm(product)
        if not math.isfinite(size):
            raise FloatingPointError(f"product {self.products + 1} of the operator is not finite")
        self._diagonal.append(dot(known[-1], product))
        overlaps = known @ product
        self._asymmetry = max(self._asymmetry, norm(overlaps[:-2]))
        product -= known.mT @ overlaps
        product -= known.mT @ (known @ product)  # twice is enough (Parlett)
        rest = norm(product)
        self._largest = max(self._largest, size)
        if rest <= EXHAUSTED * torch.finfo(product.dtype).eps * self._largest:
            rest = 0.0
        else:
            torch.div(product, rest, out=self._basis[self.products])
        self._beside.append(rest)

    def extremes(self, *, top: int, bottom: int, tolerance: float) -> Extremes:
        """Both ends as they stand.

        Args:
            top, bottom: How many at each end; fewer where there are fewer products.
            tolerance: Of every residual, relative to the largest |θ|.
        """
        values, rows = self._eigen()
        found = values.tolist()
        residuals = (rows[-1].abs() * self._beside[-1]).tolist()
        scale = max(abs(found[0]), abs(found[-1]))

        def ritz(index: int) -> Ritz:
            others = [abs(found[index] - other) for at, other in enumerate(found) if at != index]
            gap, residual = min(others, default=0.0), residuals[index]
            return Ritz(found[index], residual, residual**2 / gap if 2 * residual < gap else residual)

        upper = tuple(map(ritz, range(len(found) - 1, max(len(found) - 1 - top, -1), -1)))
        lower = tuple(map(ritz, range(min(bottom, len(found)))))
        # Fewer values than were asked for are all there are only where the space is invariant.
        is_complete = self._beside[-1] == 0.0 or self.products >= top + bottom
        is_converged = is_complete and all(r.residual <= tolerance * scale for r in (*upper, *lower))
        return Extremes(upper, lower, self.products, self._asymmetry / scale if scale else math.nan, is_converged)

    def vectors(self, *, top: int, bottom: int) -> list[Tensor]:
        """The unit vectors [D] of the extremes, top first, in their order."""
        _, rows = self._eigen()
        count = self.products
        picked = [*range(count - 1, max(count - 1 - top, -1), -1), *range(min(bottom, count))]
        return [self._basis[:count].mT @ rows[:, index].to(self._basis) for index in picked]

    def quadrature(self) -> tuple[Tensor, Tensor]:
        """Nodes θ and weights s_1² of Gauss' quadrature, [k] float64 each: Σ weight · f(node) ≈ v_1' f(A) v_1.

        Exact for polynomials f up to degree 2k - 1.
        """
        values, rows = self._eigen()
        return values, rows[0].square()

    def _eigen(self) -> tuple[Tensor, Tensor]:
        """Eigenvalues of T, ascending, and its eigenvectors as columns, float64 on the CPU."""
        if not self.products:
            raise ValueError("no product has been done")
        beside = torch.tensor(self._beside[:-1], dtype=torch.float64)
        matrix = torch.diag(torch.tensor(self._diagonal, dtype=torch.float64))
        matrix += torch.diag(beside, 1) + torch.diag(beside, -1)
        values, rows = torch.linalg.eigh(matrix)
        return values, rows

    def state_dict(self) -> dict[str, Any]:
        """All that was computed; the basis is a view, not a copy."""
        return {
            "basis": self._basis[: self.products + 1],
            "diagonal": list(self._diagonal),
            "beside": list(self._beside),
            "asymmetry": self._asymmetry,
            "largest": self._largest,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state, bit for bit.

        Raises:
            ValueError: a state of another operator's shape, or of more products than there is capacity for.
        """
        basis = state["basis"]
        if (
            len(basis) > len(self._basis)
            or basis.shape[1:] != self._basis.shape[1:]
            or basis.dtype != self._basis.dtype
        ):
            raise ValueError(
                f"a basis {tuple(basis.shape)} of {basis.dtype} does not fit into {tuple(self._basis.shape)} of "
                f"{self._basis.dtype}"
            )
        self._basis[: len(basis)].copy_(basis)
        self._diagonal, self._beside = list(state["diagonal"]), list(state["beside"])
        self._asymmetry, self._largest = float(state["asymmetry"]), float(state["largest"])


def start_vector(operator: MatVec, *, seed: int, known: Sequence[Tensor] = ()) -> Tensor:
    """A unit vector to begin from, [D]: random, or the sum of known eigenvectors and a random one.

    Eigenvectors of the last checkpoint save products. The random part keeps a new eigenvector from being missed, to
    which all old ones may be orthogonal.
    """
    start = random_direction(operator, seed)
    start /= norm(start)
    for vector in known:
        start += vector.to(start) / norm(vector)
    return start / norm(start)


def extreme_eigenvalues(
    operator: MatVec,
    *,
    top: int = 1,
    bottom: int = 1,
    tolerance: float = 1e-3,
    max_products: int = 60,
    seed: int = 0,
    known: Sequence[Tensor] = (),
    standing: dict[str, Any] | None = None,
) -> tuple[Extremes, list[Tensor]]:
    """Run the recurrence until both ends have converged, or the products are used up.

    Args:
        top, bottom: How many eigenvalues at each end.
        tolerance: Of every residual, relative to the largest |θ|. The error of a separate eigenvalue is its square.
        max_products: Sets the memory too, see the module's text.
        seed, known: As for `start_vector`.
        standing: State of the recurrence, updated after every product; a call that is given what an interrupted one
            left continues it.
    Returns:
        The extremes, and their unit vectors, top first.
    """
    lanczos = Lanczos(operator, start_vector(operator, seed=seed, known=known), capacity=max_products)
    if standing:
        lanczos.load_state_dict(standing)
    while not lanczos.is_exhausted:
        lanczos.advance()
        if standing is not None:
            standing |= lanczos.state_dict()
        if lanczos.extremes(top=top, bottom=bottom, tolerance=tolerance).is_converged:
            break
    extremes = lanczos.extremes(top=top, bottom=bottom, tolerance=tolerance)
    return extremes, lanczos.vectors(top=top, bottom=bottom)
