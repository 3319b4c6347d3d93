"""Update directions of Muon, NorMuon and ANVIL (modded-nanogpt's NorMuon variant with two momentum buffers).

A rule takes the gradients g of equally shaped matrices, updates their optimizer state in place and returns the update
directions. `matrix_optimizer` applies the update. A parameter can also be a bank: a stack of matrices, [..., rows,
columns].

Notation: k matrices, each with a shorter side s and a longer side l.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from llama_c4.config.schema import AnvilConfig, MatrixConfig, MuonConfig, NorMuonConfig, SpeedrunOptimConfig
from llama_c4.config.workers import require_scalar
from llama_c4.optim.momentum_schedule import compute_momentum
from llama_c4.optim.orthogonalization import (
    ANVIL_COEFFICIENTS,
    NEWTON_SCHULZ,
    POLAR_EXPRESS,
    Coefficients,
    frobenius_norm,
    normalize_frobenius,
    orthogonalize,
    transpose_if_tall,
)

MatrixState = dict[str, Any]
MIN_SECOND_MOMENT = 1e-10
ANVIL_MARGINS = {"float32": 1.05, "bfloat16": 1.06}
"""ANVIL divides each matrix by this multiple of its Frobenius norm, by matmul dtype.

The iteration diverges for singular values above 1/1.05, and a rank-one matrix has σ = 1/margin. bfloat16 needs a larger
margin because of rounding.
"""


class MatrixRule(Protocol):
    """A rule that computes update directions for matrices: momentum, orthogonalization, then normalization.

    Attributes:
        semantics: Name and version of the rule. A state that was saved with a different value cannot be loaded.
        scales_decay_by_step_size: If True, weight decay is lr · η · wd with step size η, instead of lr · wd.
        coefficients: The steps of the orthogonalization.
        matmul_dtype: The value of `optim.orthogonalize_in`.
    """

    semantics: str
    scales_decay_by_step_size: bool
    coefficients: Sequence[Coefficients]
    matmul_dtype: str

    def shapes(self, p: Tensor) -> dict[str, tuple[int, ...]]:
        """Return the shape of each state tensor of a parameter, by key."""

    def compute_directions(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        """Compute the update direction of each matrix. Updates `states` in place and leaves `grads` unchanged.

        Args:
            step: Number of completed updates.
            grads: Gradients whose shapes are equal up to transposition.
            states: State of each matrix, with the keys of `shapes`.
        """
        return self.finish_directions(self.orthogonalize(self.compute_stack(step, grads, states)), grads, states)

    def compute_stack(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> Tensor:
        """Update the momenta, and return the matrices to orthogonalize: [k, s, l] with singular values below 1."""

    def orthogonalize(self, x: Tensor) -> Tensor:
        """Orthogonalize each matrix of a stack independently: [k, s, l] → [k, s, l]."""
        return orthogonalize(x, self.coefficients, dtype=torch.bfloat16 if self.matmul_dtype == "bfloat16" else x.dtype)

    def finish_directions(self, u: Tensor, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        """Turn the orthogonalized stack u, [k, s, l], into one direction per gradient. Updates `states` in place."""

    def decay_mask(self, x: Tensor, direction: Tensor, state: MatrixState) -> Tensor | None:
        """Return a mask of the elements that weight decay applies to, or None if it applies to all."""


class Muon(MatrixRule):
    """Muon: Newton-Schulz orthogonalization of v / ‖v‖, with m ← μm + (1−μ)g and Nesterov momentum v = (1−μ)g + μm.

    Source: Jordan et al. 2024; torch.optim.Muon.
    """

    semantics = "muon/1"
    scales_decay_by_step_size = False

    def __init__(self, config: MuonConfig) -> None:
        self._momentum, self.matmul_dtype = require_scalar(config.momentum), config.orthogonalize_in
        self.coefficients = (NEWTON_SCHULZ,) * config.ns_steps

    def shapes(self, p: Tensor) -> dict[str, tuple[int, ...]]:
        return {"momentum": tuple(p.shape)}

    def compute_stack(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> Tensor:
        nesterov = _nesterov_momentum(grads, [state["momentum"] for state in states], self._momentum)
        x = _stack(nesterov)
        return x / frobenius_norm(x).clamp(min=1e-7)

    def finish_directions(self, u: Tensor, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        return _unstack(u, grads)

    def decay_mask(self, x: Tensor, direction: Tensor, state: MatrixState) -> Tensor | None:
        return None


class NorMuon(MatrixRule):
    """NorMuon: Muon with Polar Express orthogonalization, then second-moment normalization along the longer side.

    The rows of a tall matrix, or the columns of a wide matrix, are normalized. Their second moments are stored under
    the state key `lane_energy`. Weight decay is cautious: it applies only to elements whose sign agrees with the
    direction. Source: Li et al. 2025 (arXiv 2510.05491), as implemented in the NanoGPT speedrun (modded-nanogpt).
    """

    def __init__(self, config: NorMuonConfig) -> None:
        self._config, self.coefficients, self.matmul_dtype = config, POLAR_EXPRESS, config.orthogonalize_in
        self.semantics = f"normuon/{config.decay_version}"
        self.scales_decay_by_step_size = config.decay_version == 2

    def shapes(self, p: Tensor) -> dict[str, tuple[int, ...]]:
        return {"momentum": tuple(p.shape), "lane_energy": _second_moment_shape(p, longer=True)}

    def compute_stack(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> Tensor:
        nesterov = _nesterov_momentum(
            grads, [state["momentum"] for state in states], compute_momentum(step, self._config)
        )
        return normalize_frobenius(_stack(nesterov), margin=1.02, eps=1e-6)

    def finish_directions(self, u: Tensor, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        beta = require_scalar(self._config.beta2)
        return _unstack(normalize_by_second_moment(u, states, grads, dim=-2, beta=beta), grads)

    def decay_mask(self, x: Tensor, direction: Tensor, state: MatrixState) -> Tensor | None:
        return direction * x >= 0


class Anvil(MatrixRule):
    """ANVIL: six orthogonalization steps on a blend of two momenta, followed by NorMuon's normalization.

    v = (1−μ)g + μ(w · fast + (1−w) slow), where `fast` and `slow` are exponential moving averages of g with separate β,
    μ is the momentum and w is `fast_weight`. Before `engage_step`, w = 1 and `fast` uses β = μ. Weight decay applies
    only to elements whose sign agrees with `slow`. With `optim.version=2`, the second moments are indexed by the
    shorter side instead of the longer side. Source: record no. 360 of the NanoGPT speedrun (modded-nanogpt).
    """

    def __init__(self, config: AnvilConfig | SpeedrunOptimConfig) -> None:
        self._config, self.coefficients, self.matmul_dtype = config, ANVIL_COEFFICIENTS, config.orthogonalize_in
        version = config.version if isinstance(config, AnvilConfig) else 3
        self.semantics = f"anvil/{version}" if isinstance(config, AnvilConfig) else "speedrun/1"
        self.scales_decay_by_step_size = self._normalizes_longer_side = version == 3

    def shapes(self, p: Tensor) -> dict[str, tuple[int, ...]]:
        moment_shape = _second_moment_shape(p, longer=self._normalizes_longer_side)
        return {"fast": tuple(p.shape), "slow": tuple(p.shape), "lane_energy": moment_shape}

    def compute_stack(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> Tensor:
        config, mu = self._config, compute_momentum(step, self._config)
        is_engaged = config.engage_step is not None and step >= config.engage_step
        fast_weight, fast_beta = (config.fast_weight, config.fast_beta) if is_engaged else (1.0, mu)
        fast, slow = ([state[key] for state in states] for key in ("fast", "slow"))
        torch._foreach_lerp_(fast, list(grads), 1 - fast_beta)
        torch._foreach_lerp_(slow, list(grads), 1 - config.slow_beta)
        nesterov = torch._foreach_lerp(list(grads), torch._foreach_lerp(slow, fast, fast_weight), mu)
        return normalize_frobenius(_stack(nesterov), margin=ANVIL_MARGINS[self.matmul_dtype], eps=1e-6)

    def finish_directions(self, u: Tensor, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        dim, beta = -2 if self._normalizes_longer_side else -1, require_scalar(self._config.beta2)
        return _unstack(normalize_by_second_moment(u, states, grads, dim=dim, beta=beta), grads)

    def decay_mask(self, x: Tensor, direction: Tensor, state: MatrixState) -> Tensor | None:
        return state["slow"] * x >= 0


MATRIX_RULES: dict[type, Any] = {
    MuonConfig: Muon,
    NorMuonConfig: NorMuon,
    AnvilConfig: Anvil,
    SpeedrunOptimConfig: Anvil,
}


def build_rule(config: MatrixConfig) -> MatrixRule:
    """Build the update rule for a config."""
    rule: MatrixRule = MATRIX_RULES[type(config)](config)
    return rule


def normalize_by_second_moment(
    u: Tensor, states: Sequence[MatrixState], matrices: Sequence[Tensor], *, dim: int, beta: float
) -> Tensor:
    """Divide rows or columns by the square root of their second moment, preserving each matrix's Frobenius norm.

    The second moment is an exponential moving average of the row's or column's mean square. It is stored as
    `lane_energy`.

    Args:
        u: Orthogonalized updates, [k, s, l].
        states: State of each matrix or bank. `lane_energy` has the parameter's orientation and is updated in place.
        matrices: Tensors with the parameters' shapes, which determine the orientation.
        dim: Dimension to average over: -2 gives l second moments per matrix, and -1 gives s.
        beta: Decay rate of the moving average.
    """
    mean_squares = u.square().mean(dim=dim, keepdim=True)
    second_moments = _stack([state["lane_energy"] for state in states], matrices).lerp_(mean_squares, 1 - beta)
    for state, second_moment in zip(states, _unstack(second_moments, matrices), strict=True):
        state["lane_energy"].copy_(second_moment)
    scaled = u * second_moments.clamp_(min=MIN_SECOND_MOMENT).rsqrt_()
    return scaled * (frobenius_norm(u) / frobenius_norm(scaled).clamp(min=MIN_SECOND_MOMENT))


def _nesterov_momentum(grads: Sequence[Tensor], momenta: list[Tensor], momentum: float) -> Sequence[Tensor]:
    """Update m ← μm + (1−μ)g in place, and return (1−μ)g + μm."""
    torch._foreach_lerp_(momenta, list(grads), 1 - momentum)
    return torch._foreach_lerp(list(grads), momenta, momentum)


def _second_moment_shape(p: Tensor, *, longer: bool) -> tuple[int, ...]:
    """Return the shape with one entry per index of the longer or the shorter side. Ties count rows as longer."""
    rows, columns = p.shape[-2:]
    return (*p.shape[:-2], rows, 1) if (rows >= columns) is longer else (*p.shape[:-2], 1, columns)


def _stack(tensors: Sequence[Tensor], matrices: Sequence[Tensor] | None = None) -> Tensor:
    """Stack matrices and banks into [k, s, l], transposing the tall matrices.

    Args:
        matrices: Tensors whose shapes decide what is transposed. Defaults to `tensors`.
    """
    transposed = [transpose_if_tall(x, matrix) for x, matrix in zip(tensors, matrices or tensors, strict=True)]
    return torch.cat([x.reshape(-1, *x.shape[-2:]) for x in transposed])


def _unstack(stack: Tensor, matrices: Sequence[Tensor]) -> list[Tensor]:
    """Invert `_stack`, restoring the original matrices and banks."""
    per_parameter = stack.split([math.prod(matrix.shape[:-2]) for matrix in matrices])
    return [
        transpose_if_tall(x.reshape(*matrix.shape[:-2], *x.shape[-2:]), matrix)
        for x, matrix in zip(per_parameter, matrices, strict=True)
    ]
