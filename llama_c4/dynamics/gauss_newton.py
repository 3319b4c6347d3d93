"""Gauss-Newton matrix-vector products for cross-entropy: G v = (1/w) Σ J' Λ J v, with J the Jacobian of the logits.

Λ = diag(p) - p p', with p = softmax(z), is the Hessian of the cross-entropy with respect to the logits. We apply it in
closed form, Λ a = p·a - p (p'a), because a double backward pass through the loss would keep several logits-sized
tensors. G is the Hessian without the network's own curvature. It is positive semi-definite and equals the Fisher matrix
of the model's predictive distribution (Martens 2020, arXiv 1412.1193).

Notation: z = logits, T = sequence length, V = vocabulary size, D = number of parameters, w = tokens in the loss.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.forward_ad import dual_level, make_dual, unpack_dual
from torch.func import functional_call

from llama_c4.data.batch import IGNORE_INDEX
from llama_c4.dynamics.objective import Objective
from llama_c4.model.custom import CustomModel, unwrap_model


class GaussNewton:
    """Gauss-Newton operator, [D] → [D]. Each product takes one forward-mode pass and one backward pass.

    Args:
        objective: Its model must be a module whose `forward` returns logits, [..., T] → [..., T, V], and whose
            `loss_sum` is their cross-entropy.
    """

    def __init__(self, objective: Objective) -> None:
        self._objective = objective
        self._module: Any = objective.model
        if not isinstance(self._module, nn.Module):
            raise ValueError("a Gauss-Newton product needs an nn.Module whose forward returns logits")
        self.size, self.dtype, self.device = objective.size, objective.dtype, objective.device

    def __call__(self, vector: Tensor) -> Tensor:
        """Compute G v."""
        objective = self._objective
        total = objective.zeros()
        for batch in objective.probe_set.batches:
            with torch.enable_grad():
                logits = self._module(batch.tokens)  # [..., T, V]
            probabilities = logits.detach().softmax(dim=-1)
            weighted = probabilities * self._logits_jvp(batch.tokens, vector)
            cotangent = weighted - probabilities * weighted.sum(dim=-1, keepdim=True)
            mask = (batch.targets != IGNORE_INDEX).unsqueeze(-1)
            products = torch.autograd.grad(logits, objective.parameters, cotangent * mask, materialize_grads=True)
            objective.add(total, products, over=objective.probe_set.num_targets)  # total += products / w
        return total.to(self.dtype)

    @torch.no_grad()
    def _logits_jvp(self, tokens: Tensor, vector: Tensor) -> Tensor:
        """Compute the Jacobian-vector product J v, [..., T, V]."""
        layout = self._objective.layout
        weights = dict(zip(layout.slices, (p.detach() for p in self._objective.parameters), strict=True))
        with dual_level():
            dual_weights = {name: make_dual(weights[name], tangent) for name, tangent in layout.named_views(vector)}
            logits = functional_call(unwrap_model(self._module), dual_weights, (tokens,))
            if isinstance(self._module, CustomModel):
                logits = self._module.extract_logits(tokens, logits)
            tangent: Tensor = unpack_dual(logits).tangent
        return tangent
