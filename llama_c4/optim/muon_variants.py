"""What matrix optimizers do with a matrix: Muon, NorMuon and ANVIL as directions of equally shaped matrices.

A rule takes gradients g of matrices of one shape, or of banks of such, [..., rows, columns], updates their states in
place and gives the directions. The update itself is the same for all; see `matrix`.

Letters: k matrices, s their shorter side, l the longer one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from llama_c4.config.schema import AnvilConfig, MatrixConfig, MuonConfig, NorMuonConfig, SpeedrunOptimConfig
from llama_c4.optim.momentum_schedule import momentum_at
from llama_c4.optim.orthogonalization import (
    ANVIL,
    NEWTON_SCHULZ,
    POLAR_EXPRESS,
    frobenius,
    oriented,
    orthogonalize,
    unit_norm,
)

MatrixState = dict[str, Any]
ENERGY_FLOOR = 1e-10
ANVIL_MARGINS = {"float32": 1.05, "bfloat16": 1.06}
"""The maps diverge above σ = 1 / 1.05, which a matrix of rank one reaches; rounded to bfloat16 it would pass beyond."""


class MatrixRule(Protocol):
    """One of the rules.

    Attributes:
        semantics: Name and version; a state saved under another one is refused.
        decays_by_length: Whether decay is lr · η · wd, with η the length of the update, instead of lr · wd.
    """

    semantics: str
    decays_by_length: bool

    def shapes(self, p: Tensor) -> dict[str, tuple[int, ...]]:
        """Key of the state → its shape."""

    def directions(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        """The direction of each matrix, after `step` updates; states change, gradients do not.

        Args:
            step: Updates done before this one.
            grads: Matrices whose shapes are equal, or equal when transposed.
            states: Of each, with the keys of `shapes`.
        """

    def gate(self, x: Tensor, direction: Tensor, state: MatrixState) -> Tensor | None:
        """1 where an element decays and 0 where not; None where all do."""


class Muon:
    """Newton-Schulz of v / ‖v‖ with m ← μm + (1−μ)g and v = (1−μ)g + μm.

    Source: Jordan et al. 2024; torch.optim.Muon.
    """

    semantics = "muon/1"
    decays_by_length = False

    def __init__(self, config: MuonConfig) -> None:
        self._momentum, self._dtype = config.momentum, config.orthogonalize_in
        self._maps = (NEWTON_SCHULZ,) * config.ns_steps

    def shapes(self, p: Tensor) -> dict[str, tuple[int, ...]]:
        return {"momentum": tuple(p.shape)}

    def directions(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        ahead = _lookahead(grads, [state["momentum"] for state in states], self._momentum)
        x = _stack(ahead)
        x = x / frobenius(x).clamp(min=1e-7)
        return _unstack(orthogonalize(x, self._maps, dtype=_dtype(self._dtype, x)), grads)

    def gate(self, x: Tensor, direction: Tensor, state: MatrixState) -> Tensor | None:
        return None


class NorMuon:
    """Muon's v by Polar Express, then rows of a tall matrix, columns of a wide one brought to equal energy.

    An element decays where the direction agrees with it in sign. Source: Li et al. 2025 (arXiv 2510.05491), in the form
    of the speedrun record.
    """

    def __init__(self, config: NorMuonConfig) -> None:
        self._config = config
        self.semantics = f"normuon/{config.decay_version}"
        self.decays_by_length = config.decay_version == 2

    def shapes(self, p: Tensor) -> dict[str, tuple[int, ...]]:
        return {"momentum": tuple(p.shape), "lane_energy": _lanes(p, longer=True)}

    def directions(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        ahead = _lookahead(grads, [state["momentum"] for state in states], momentum_at(step, self._config))
        x = unit_norm(_stack(ahead), margin=1.02, eps=1e-6)
        u = orthogonalize(x, POLAR_EXPRESS, dtype=_dtype(self._config.orthogonalize_in, x))
        return _unstack(equalize(u, states, grads, dim=-2, beta=self._config.beta2), grads)

    def gate(self, x: Tensor, direction: Tensor, state: MatrixState) -> Tensor | None:
        return direction * x >= 0


class Anvil:
    """Six maps of two blended averages, then rows of a tall matrix, columns of a wide one brought to equal energy.

    v = (1−μ)g + μ(w · fast + (1−w) slow), where fast ← β fast + (1−β)g and slow likewise with its own β. Until
    `engage_step` w is 1 and the β of `fast` is μ. An element decays where `slow` agrees with it in sign. Source: the
    speedrun record #360. Version 2 has the energies of the other side.
    """

    def __init__(self, config: AnvilConfig | SpeedrunOptimConfig) -> None:
        self._config = config
        version = config.version if isinstance(config, AnvilConfig) else 3
        self.semantics = f"anvil/{version}" if isinstance(config, AnvilConfig) else "speedrun/1"
        self.decays_by_length = self._has_longer_lanes = version == 3

    def shapes(self, p: Tensor) -> dict[str, tuple[int, ...]]:
        lanes = _lanes(p, longer=self._has_longer_lanes)
        return {"fast": tuple(p.shape), "slow": tuple(p.shape), "lane_energy": lanes}

    def directions(self, step: int, grads: Sequence[Tensor], states: Sequence[MatrixState]) -> list[Tensor]:
        c, mu = self._config, momentum_at(step, self._config)
        is_engaged = c.engage_step is not None and step >= c.engage_step
        weight, fast_beta = (c.fast_weight, c.fast_beta) if is_engaged else (1.0, mu)
        fast, slow = ([state[key] for state in states] for key in ("fast", "slow"))
        torch._foreach_lerp_(fast, list(grads), 1 - fast_beta)
        torch._foreach_lerp_(slow, list(grads), 1 - c.slow_beta)
        ahead = torch._foreach_lerp(list(grads), torch._foreach_lerp(slow, fast, weight), mu)
        margin = ANVIL_MARGINS[c.orthogonalize_in]
        x = unit_norm(_stack(ahead), margin=margin, eps=1e-6)
        u = orthogonalize(x, ANVIL, dtype=_dtype(c.orthogonalize_in, x))
        dim = -2 if self._has_longer_lanes else -1
        return _unstack(equalize(u, states, grads, dim=dim, beta=c.beta2), grads)

    def gate(self, x: Tensor, direction: Tensor, state: MatrixState) -> Tensor | None:
        return state["slow"] * x >= 0


RULES: dict[type, Any] = {MuonConfig: Muon, NorMuonConfig: NorMuon, AnvilConfig: Anvil, SpeedrunOptimConfig: Anvil}


def build_rule(config: MatrixConfig) -> MatrixRule:
    """The rule of a configuration."""
    rule: MatrixRule = RULES[type(config)](config)
    return rule


def equalize(u: Tensor, states: Sequence[MatrixState], like: Sequence[Tensor], *, dim: int, beta: float) -> Tensor:
    """Divide the rows or columns of every matrix by the root of their energy, and keep its Frobenius norm.

    The energy of a row is an average of its mean square over the updates, that of an update with the weight 1 − β.

    Args:
        u: [k, s, l].
        states: `lane_energy` of each matrix or bank, in its own orientation; changed.
        dim: Along which squares are averaged: -2 has an energy for each of l, -1 for each of s.
        beta: β.
    """
    mean_squares = u.square().mean(dim=dim, keepdim=True)
    energies = _stack([state["lane_energy"] for state in states], like).lerp_(mean_squares, 1 - beta)
    for state, energy in zip(states, _unstack(energies, like), strict=True):
        state["lane_energy"].copy_(energy)
    scaled = u * energies.clamp_(min=ENERGY_FLOOR).rsqrt_()
    return scaled * (frobenius(u) / frobenius(scaled).clamp(min=ENERGY_FLOOR))


def _lookahead(grads: Sequence[Tensor], momenta: list[Tensor], momentum: float) -> Sequence[Tensor]:
    """m ← μm + (1−μ)g, and (1−μ)g + μm."""
    torch._foreach_lerp_(momenta, list(grads), 1 - momentum)
    return torch._foreach_lerp(list(grads), momenta, momentum)


def _lanes(p: Tensor, *, longer: bool) -> tuple[int, ...]:
    """Shape of a number for each row or column of a matrix, whichever are more, or fewer; a square one has rows."""
    rows, columns = p.shape[-2:]
    return (*p.shape[:-2], rows, 1) if (rows >= columns) is longer else (*p.shape[:-2], 1, columns)


def _stack(tensors: Sequence[Tensor], like: Sequence[Tensor] | None = None) -> Tensor:
    """All matrices, those of banks too, none taller than wide: [k, s, l].

    Args:
        like: The matrices that say what is turned; the tensors themselves if left out.
    """
    turned = [oriented(x, matrix) for x, matrix in zip(tensors, like or tensors, strict=True)]
    return torch.cat([x.reshape(-1, *x.shape[-2:]) for x in turned])


def _unstack(stack: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """The matrices and banks of a stack, turned back."""
    parts = stack.split([math.prod(matrix.shape[:-2]) for matrix in like])
    return [
        oriented(x.reshape(*matrix.shape[:-2], *x.shape[-2:]), matrix) for x, matrix in zip(parts, like, strict=True)
    ]


def _dtype(name: str, x: Tensor) -> torch.dtype:
    return torch.bfloat16 if name == "bfloat16" else x.dtype
