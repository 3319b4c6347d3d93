"""Hessian-vector products (HVPs) by central differences of gradients, for models without second derivatives.

Δ(ε) = [∇L(θ + εv) - ∇L(θ - εv)] / (2ε) = H v + O(ε²) costs two gradients per HVP. The step is relative to the weights:
ε = r / max_p (|v_p| / |θ_p|) over the tensors p, so no tensor moves by more than a fraction r of its norm. Richardson
extrapolation, (4 Δ(ε) - Δ(2ε)) / 3, has an error of O(ε⁴) at twice the cost.

Truncation error grows as ε², and rounding error as |∇L| / ε. The error thus scales with the gradient, not with H v, and
HVPs along low-curvature directions are inaccurate. Rayleigh quotients and extreme eigenvalues are insensitive to this
error, but the vector H v itself is not. Measure the error with `linear_operators.operator_noise`.

Notation: D = number of parameters.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from llama_c4.dynamics.flat_params import dot, norm
from llama_c4.dynamics.objective import Objective

RELATIVE_STEP = {
    2: {torch.float64: 1e-4, torch.float32: 3e-4, torch.bfloat16: 3e-3},
    4: {torch.float64: 1e-4, torch.float32: 1e-3, torch.bfloat16: 1e-2},
}
"""Default r by order and compute dtype, tuned for the top eigenvalues. bfloat16 is autocast over float32 weights."""
MIN_STEP = {torch.float64: 1e-12, torch.float32: 1e-5, torch.bfloat16: 1e-3}
"""Smallest r without a warning. On a small trained Llama in float32, H v for a random v is off by 0.6% at r = 1e-5 and
by 7% at 1e-6."""
MAX_STEP = 1e-2
"""Largest r without a warning. On the same Llama, H v for the top eigenvector is off by 5% at 1e-2 and 30% at 3e-2."""


class FiniteDifferences:
    """Finite-difference HVP operator, [D] → [D]. The weights are perturbed in place and restored bit-exactly.

    Args:
        objective: Loss to differentiate. It must use the float32 or float64 master weights, not a half-precision copy.
        relative_step: r; defaults to RELATIVE_STEP. A value outside [MIN_STEP, MAX_STEP] issues a RuntimeWarning.
        order: Order of accuracy: 2 for the central difference Δ(ε), 4 for Richardson extrapolation.
        floor_rms: Lower bound on a tensor's RMS when choosing ε, since an all-zero tensor would make ε zero. The
            default is 1/20 of the usual initial standard deviation of 0.02, so it does not affect other tensors.
    """

    def __init__(
        self,
        objective: Objective,
        *,
        relative_step: float | None = None,
        order: Literal[2, 4] = 2,
        floor_rms: float = 1e-3,
    ) -> None:
        if relative_step is not None and not 0 < relative_step < math.inf:
            raise ValueError(f"relative_step={relative_step}: expected a finite number > 0, or None for the default.")
        self._objective, self._order, self._floor_rms = objective, order, floor_rms
        self._relative_step = relative_step
        self.size, self.dtype, self.device = objective.size, objective.dtype, objective.device

    def __call__(self, vector: Tensor) -> Tensor:
        """Compute H v, which is zero for v = 0."""
        step = self.step(vector)
        if step == math.inf:
            return torch.zeros_like(vector)
        near = self._central_difference(vector, step)
        if self._order == 4:
            far = self._central_difference(vector, 2 * step)
            near.mul_(4 / 3).sub_(far, alpha=1 / 3)
        return near.to(self.dtype)

    def quadratic_forms(self, vectors: Sequence[Tensor]) -> list[float]:
        """Compute v'Hv for each direction, with one HVP each."""
        return [dot(vector, self(vector)) for vector in vectors]

    def step(self, vector: Tensor) -> float:
        """Compute the step size ε for a direction [D]; infinite for v = 0."""
        objective = self._objective
        max_norm_ratio = 0.0
        for weight, component in zip(objective.parameters, objective.layout.views(vector), strict=True):
            floor = self._floor_rms * math.sqrt(weight.numel())
            max_norm_ratio = max(max_norm_ratio, norm(component) / max(norm(weight.detach()), floor))
        return self._resolve_relative_step() / max_norm_ratio if max_norm_ratio else math.inf

    def _resolve_relative_step(self) -> float:
        # Autocast is only known when the product is computed, so the constructor cannot check the step.
        uses_autocast = torch.is_autocast_enabled(self.device.type) and self.dtype == torch.float32
        dtype = torch.get_autocast_dtype(self.device.type) if uses_autocast else self.dtype
        step = self._relative_step
        if step is None:
            return RELATIVE_STEP[self._order][dtype]
        min_step = MIN_STEP.get(dtype, MIN_STEP[torch.bfloat16])
        if not min_step <= step <= MAX_STEP:
            warnings.warn(
                f"relative_step={step:g}: {'rounding' if step < min_step else 'truncation'} error makes "
                f"Hessian-vector products unreliable. Use {min_step:g} to {MAX_STEP:g} for {dtype}, or the default.",
                RuntimeWarning,
                stacklevel=4,
            )
        return step

    def _central_difference(self, vector: Tensor, step: float) -> Tensor:
        """Compute Δ(ε), [D] float64."""
        with self._objective.moving() as move:  # move(v, ε) sets the weights to θ + εv
            move(vector, step)
            difference = self._objective.wide_gradient()  # float64
            move(vector, -step)
            difference -= self._objective.wide_gradient()
        return difference.div_(2 * step)
