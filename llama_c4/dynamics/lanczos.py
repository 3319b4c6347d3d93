"""Extreme eigenvalues of a symmetric operator by the Lanczos algorithm with full reorthogonalization.

    A v_j = β_(j-1) v_(j-1) + α_j v_j + β_j v_(j+1),   V'V = I,   V'A V = T (tridiagonal)

The eigenvalues θ of T (Ritz values) converge first at both ends of the spectrum. For symmetric A, the Ritz pair (θ, Vs)
has the residual |A V s - θ V s| = β_k |s_k|, and some eigenvalue of A is within that distance of θ. Without
reorthogonalization, rounding produces spurious copies of converged eigenvalues: three copies of the largest after 120
steps on a small Llama. Each new vector is therefore orthogonalized twice against the basis. This keeps V'V = I up to
rounding, so no eigenvalue appears more often than its multiplicity.

Memory: the basis has (k + 1) · D elements of the operator's dtype, or 3.3 GB for k = 40 and 20M parameters in float32.

Notation: D = number of parameters, k = number of matrix-vector products so far.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import dot, norm
from llama_c4.dynamics.linear_operators import MatVec, random_direction

BREAKDOWN_ULPS = 100
"""A β within this many ULPs of the largest |A v| is rounding error: the Krylov subspace is invariant."""


@dataclass(frozen=True)
class Ritz:
    """A Ritz value (approximate eigenvalue) and its accuracy.

    Attributes:
        value: θ.
        residual: |A x - θ x| for the unit Ritz vector x. Some eigenvalue is within this distance of θ.
        error: Estimate of |θ - λ|: residual² / gap, where gap is the distance to the nearest other Ritz value. If the
            residual is at least gap / 2, this is the residual itself.
    """

    value: float
    residual: float
    error: float


@dataclass(frozen=True)
class Extremes:
    """Largest and smallest eigenvalues, ordered by signed value rather than by magnitude.

    Attributes:
        top: Largest Ritz values, in descending order.
        bottom: Smallest Ritz values, in ascending order.
        products: Number of matrix-vector products, k.
        asymmetry: Largest component of any A v_j that would vanish for a symmetric operator, relative to max |θ|. It
            measures the operator's rounding error and noise, and limits the accuracy of the eigenvalues.
        is_converged: True if all residuals are within the tolerance.
    """

    top: tuple[Ritz, ...]
    bottom: tuple[Ritz, ...]
    products: int
    asymmetry: float
    is_converged: bool


class Lanczos:
    """Lanczos iteration that advances one matrix-vector product at a time and can be checkpointed between steps.

    Args:
        operator: The symmetric operator A.
        start: Nonzero initial vector, [D]; see `start_vector`.
        capacity: Maximum number of steps.
    """

    def __init__(self, operator: MatVec, start: Tensor, *, capacity: int) -> None:
        self._operator = operator
        self._basis = torch.empty(capacity + 1, operator.size, dtype=operator.dtype, device=operator.device)
        torch.div(start, norm(start), out=self._basis[0])
        self._diagonal: list[float] = []  # α
        self._off_diagonal: list[float] = []  # β
        self._asymmetry = 0.0
        self._largest = 0.0  # the maximum of |A v_j| so far

    @property
    def products(self) -> int:
        """Number of matrix-vector products so far, k."""
        return len(self._diagonal)

    @property
    def is_exhausted(self) -> bool:
        """True if the basis is full or the Krylov subspace is invariant under A."""
        is_full = self.products + 1 == len(self._basis)
        is_invariant = 0.0 in self._off_diagonal
        return is_full or is_invariant

    def advance(self) -> None:
        """Run one Lanczos step.

        Raises:
            ValueError: The iteration is exhausted.
            FloatingPointError: The matrix-vector product is not finite.
        """
        if self.is_exhausted:
            raise ValueError(f"the Lanczos iteration is exhausted after {self.products} matrix-vector products")

        basis = self._basis[: self.products + 1]  # [k + 1, D]
        product = self._operator(basis[-1])
        product_norm = norm(product)
        if not math.isfinite(product_norm):
            raise FloatingPointError(f"matrix-vector product {self.products + 1} is not finite")
        self._diagonal.append(dot(basis[-1], product))

        overlaps = basis @ product  # [k + 1]; only the last two are nonzero if A is symmetric
        self._asymmetry = max(self._asymmetry, norm(overlaps[:-2]))
        product -= basis.mT @ overlaps
        product -= basis.mT @ (basis @ product)  # two orthogonalization passes suffice (Parlett)

        beta = norm(product)
        self._largest = max(self._largest, product_norm)
        if beta <= BREAKDOWN_ULPS * torch.finfo(product.dtype).eps * self._largest:
            beta = 0.0
        else:
            torch.div(product, beta, out=self._basis[self.products])
        self._off_diagonal.append(beta)

    def estimate_extremes(self, *, top: int, bottom: int, tolerance: float) -> Extremes:
        """Return the current estimates of the extreme eigenvalues.

        Args:
            top: Number of largest eigenvalues. At most k are returned.
            bottom: Number of smallest eigenvalues. At most k are returned.
            tolerance: Convergence threshold for each residual, relative to max |θ|.
        """
        values, eigenvectors = self._diagonalize()
        eigenvalues = values.tolist()
        residuals = (eigenvectors[-1].abs() * self._off_diagonal[-1]).tolist()
        scale = max(abs(eigenvalues[0]), abs(eigenvalues[-1]))

        def ritz(index: int) -> Ritz:
            value = eigenvalues[index]
            residual = residuals[index]
            other_values = eigenvalues[:index] + eigenvalues[index + 1 :]
            gap = min((abs(value - other) for other in other_values), default=0.0)
            error = residual**2 / gap if 2 * residual < gap else residual
            return Ritz(value, residual, error)

        top_indices, bottom_indices = self._select_extremes(top, bottom)
        upper = tuple(ritz(index) for index in top_indices)
        lower = tuple(ritz(index) for index in bottom_indices)

        # Having fewer values than requested counts as complete only if the Krylov subspace is invariant.
        is_complete = self._off_diagonal[-1] == 0.0 or self.products >= top + bottom
        is_converged = is_complete and all(r.residual <= tolerance * scale for r in (*upper, *lower))
        asymmetry = self._asymmetry / scale if scale else math.nan
        return Extremes(upper, lower, self.products, asymmetry, is_converged)

    def vectors(self, *, top: int, bottom: int) -> list[Tensor]:
        """Return the unit Ritz vectors [D] in the order of `estimate_extremes`: top, then bottom."""
        _, eigenvectors = self._diagonalize()
        basis = self._basis[: self.products]  # [k, D]
        top_indices, bottom_indices = self._select_extremes(top, bottom)
        return [basis.mT @ eigenvectors[:, index].to(basis) for index in top_indices + bottom_indices]

    def _select_extremes(self, top: int, bottom: int) -> tuple[list[int], list[int]]:
        """List the indices of the largest and the smallest Ritz values: ([9, 8], [0]) for top=2, bottom=1, k=10."""
        k = self.products
        top_indices = [k - 1 - rank for rank in range(min(top, k))]
        bottom_indices = list(range(min(bottom, k)))
        return top_indices, bottom_indices

    def quadrature(self) -> tuple[Tensor, Tensor]:
        """Return the Gauss quadrature nodes θ and weights s_1², each [k] float64.

        Σ weight · f(node) ≈ v_1' f(A) v_1, which is exact for polynomials f up to degree 2k - 1.
        """
        values, eigenvectors = self._diagonalize()
        return values, eigenvectors[0].square()

    def _diagonalize(self) -> tuple[Tensor, Tensor]:
        """Compute the eigenvalues of T in ascending order and its eigenvectors as columns, in float64 on the CPU."""
        if not self.products:
            raise ValueError("no matrix-vector product has been computed yet; call advance() first")
        off_diagonal = torch.tensor(self._off_diagonal[:-1], dtype=torch.float64)
        matrix = torch.diag(torch.tensor(self._diagonal, dtype=torch.float64))
        matrix += torch.diag(off_diagonal, 1) + torch.diag(off_diagonal, -1)
        values, eigenvectors = torch.linalg.eigh(matrix)
        return values, eigenvectors

    def state_dict(self) -> dict[str, Any]:
        """Return the iteration state. The basis is a view, not a copy."""
        return {
            "basis": self._basis[: self.products + 1],
            "diagonal": list(self._diagonal),
            "beside": list(self._off_diagonal),  # the off-diagonal, β
            "asymmetry": self._asymmetry,
            "largest": self._largest,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a saved state, so that the iteration resumes bit-exactly.

        Raises:
            ValueError: The saved basis has a different vector size or dtype, or exceeds the capacity.
        """
        basis = state["basis"]
        if (
            len(basis) > len(self._basis)
            or basis.shape[1:] != self._basis.shape[1:]
            or basis.dtype != self._basis.dtype
        ):
            raise ValueError(
                f"the saved Lanczos basis (shape {tuple(basis.shape)}, {basis.dtype}) does not fit the allocated basis "
                f"(shape {tuple(self._basis.shape)}, {self._basis.dtype})"
            )
        self._basis[: len(basis)].copy_(basis)
        self._diagonal = list(state["diagonal"])
        self._off_diagonal = list(state["beside"])
        self._asymmetry = float(state["asymmetry"])
        self._largest = float(state["largest"])


def start_vector(operator: MatVec, *, seed: int, warm_start: Sequence[Tensor] = ()) -> Tensor:
    """Build a unit initial vector [D] from a random vector plus any warm-start vectors.

    Warm-starting with the previous checkpoint's eigenvectors saves iterations. The random component ensures that a new
    eigenvector is found even if it is orthogonal to all previous ones.
    """
    start = random_direction(operator, seed)
    start /= norm(start)
    for vector in warm_start:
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
    """Run Lanczos until the extreme eigenvalues converge or `max_products` is reached.

    Args:
        operator: The symmetric operator A.
        top: Number of largest eigenvalues.
        bottom: Number of smallest eigenvalues.
        tolerance: Convergence threshold for each residual, relative to max |θ|. The relative error of a well-separated
            eigenvalue is about its square.
        max_products: Maximum number of matrix-vector products. Each one stores a basis vector [D].
        seed: Seed of the random initial vector.
        known: Approximate eigenvectors for a warm start; see `start_vector`.
        standing: Lanczos state, updated in place after every product. Pass the dict of an interrupted call to resume.

    Returns:
        The extreme eigenvalues and their unit eigenvectors (top, then bottom).
    """
    lanczos = Lanczos(operator, start_vector(operator, seed=seed, warm_start=known), capacity=max_products)
    if standing:
        lanczos.load_state_dict(standing)
    while not lanczos.is_exhausted:
        lanczos.advance()
        if standing is not None:
            standing |= lanczos.state_dict()
        if lanczos.estimate_extremes(top=top, bottom=bottom, tolerance=tolerance).is_converged:
            break
    extremes = lanczos.estimate_extremes(top=top, bottom=bottom, tolerance=tolerance)
    return extremes, lanczos.vectors(top=top, bottom=bottom)
