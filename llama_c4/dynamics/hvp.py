"""Curvature operators of an `Objective`: exact and finite-difference Hessian-vector products (HVPs), and Gauss-Newton.

`DoubleBackward` computes H v = ∇ <∇L, v> exactly, with H the Hessian of the mean loss.
The gradient's autograd graph is built once per batch and reused for any number of directions. Only the graph is needed,
so the linear layers skip computing the values of their weight gradients (see `model.double_backward.linear`). The model
must support second derivatives: wrap the call in `twice_differentiable`.

`FiniteDifferences` serves models without second derivatives.
Δ(ε) = [∇L(θ + εv) - ∇L(θ - εv)] / (2ε) = H v + O(ε²) costs two gradients per HVP. The step is relative to the weights:
ε = r / max_p (|v_p| / |θ_p|) over the tensors p, so no tensor moves by more than a fraction r of its norm. Richardson
extrapolation, (4 Δ(ε) - Δ(2ε)) / 3, has an error of O(ε⁴) at twice the cost.

Truncation error grows as ε², and rounding error as |∇L| / ε. The error thus scales with the gradient, not with H v, and
HVPs along low-curvature directions are inaccurate. Rayleigh quotients and extreme eigenvalues are insensitive to this
error, but the vector H v itself is not. Measure the error with `linear_operators.operator_noise`.

`GaussNewton` computes G v = (1/w) Σ J' Λ J v for the cross-entropy, with J the Jacobian of the logits.
Λ = diag(p) - p p', with p = softmax(z), is the Hessian of the cross-entropy with respect to the logits. We apply it in
closed form, Λ a = p·a - p (p'a), because a double backward pass through the loss would keep several logits-sized
tensors. G is the Hessian without the network's own curvature. It is positive semi-definite and equals the Fisher matrix
of the model's predictive distribution (Martens 2020, arXiv 1412.1193).

Notation: D = number of parameters, z = logits, T = sequence length, V = vocabulary size, w = tokens in the loss.
"""

import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.autograd.forward_ad import dual_level, make_dual, unpack_dual
from torch.func import functional_call

from llama_c4.config.schema import HessianForm
from llama_c4.data.batch import IGNORE_INDEX, Batch
from llama_c4.dynamics.flat_params import dot, norm
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.passes import LOCAL_PASSES, PassResult
from llama_c4.dynamics.twice_differentiable import native_recurrent_layers, twice_differentiable
from llama_c4.model.custom import extract_logits, unwrap_model
from llama_c4.model.double_backward.linear import graph_only_gradients
from llama_c4.model.language_model import LanguageModel
from llama_c4.runtime.process_state import ignore_warning
from llama_c4.runtime.torch_modes import full_precision


class DoubleBackward:
    """Exact HVP operator using two backward passes, [D] → [D].

    Each call builds the gradient graph of a batch, backpropagates through it and frees it. `quadratic_forms` reuses the
    graph for all directions. Inside `graphs_kept`, the graphs of all batches are cached for repeated HVPs, as in
    Lanczos.

    Args:
        objective: Loss to differentiate, at the model's weights at the time of each call.
    """

    def __init__(self, objective: Objective) -> None:
        self._objective = objective
        self._cached_graphs: list[tuple[Tensor, ...]] = []
        self.size, self.dtype, self.device = objective.size, objective.dtype, objective.device

    @contextmanager
    def graphs_kept(self) -> Iterator[None]:
        """Cache the gradient graphs of all batches. Changing the weights meanwhile makes torch raise an error.

        Memory: one gradient graph per batch of the probe set.
        """
        self._cached_graphs = [self._build_graph(batch) for batch in self._objective.probe_set.batches]
        try:
            yield
        finally:
            self._cached_graphs = []

    def __call__(self, vector: Tensor) -> Tensor:
        """Compute H v."""
        total, _ = self._run_pass(partial(self._sum_products, vector))
        assert total is not None
        return total.to(self.dtype)

    def _sum_products(self, vector: Tensor, batches: Sequence[Batch]) -> PassResult:
        objective = self._objective
        # A single batch needs no accumulation, so float64 would only double the memory.
        dtype = self.dtype if len(objective.probe_set.batches) == 1 else torch.float64
        total = objective.zeros(dtype)
        graphs = self._cached_graphs or map(self._build_graph, batches)  # lazy, to save memory
        for gradients in graphs:
            hvps = self._backward(gradients, vector, retain_graph=bool(self._cached_graphs))
            objective.add(total, hvps, over=objective.probe_set.num_targets)  # total += hvps / num_targets
        return total, []

    def quadratic_forms(self, vectors: Sequence[Tensor]) -> list[float]:
        """Compute v'Hv for each direction, accumulating in float64. Only one HVP is in memory at a time."""
        _, shares = self._run_pass(partial(self._sum_forms, vectors))  # [processes][directions]
        num_targets = self._objective.probe_set.num_targets
        return [math.fsum(forms) / num_targets for forms in zip(*shares, strict=True)]

    def _sum_forms(self, vectors: Sequence[Tensor], batches: Sequence[Batch]) -> PassResult:
        components = [self._objective.layout.views(vector) for vector in vectors]
        forms = [0.0] * len(vectors)
        graphs = self._cached_graphs or map(self._build_graph, batches)
        for gradients in graphs:
            for index, vector in enumerate(vectors):
                has_more_directions = index + 1 < len(vectors)
                retain_graph = bool(self._cached_graphs) or has_more_directions
                hvps = self._backward(gradients, vector, retain_graph)
                forms[index] += math.fsum(map(dot, hvps, components[index], strict=True))
        return None, [forms]

    def _run_pass(self, function: Callable[[Sequence[Batch]], PassResult]) -> PassResult:
        passes = LOCAL_PASSES if self._cached_graphs else self._objective.passes  # a graph cannot leave its process
        return passes.run(function, self._objective.probe_set.batches)

    def _build_graph(self, batch: Batch) -> tuple[Tensor, ...]:
        with graph_only_gradients():
            return self._objective.gradients_of_sum(batch, create_graph=True)

    def _backward(self, gradients: tuple[Tensor, ...], vector: Tensor, retain_graph: bool) -> tuple[Tensor, ...]:
        """Differentiate <gradient, vector>, which gives one batch's HVP for each parameter."""
        outputs = []
        directions = []
        for gradient, component in zip(gradients, self._objective.layout.views(vector), strict=True):
            # A gradient without a graph is constant: its part of the Hessian is zero.
            if gradient.requires_grad:
                outputs.append(gradient)
                directions.append(component)
        if not outputs:
            return tuple(torch.zeros_like(p) for p in self._objective.parameters)

        hvps = torch.autograd.grad(
            outputs, self._objective.parameters, directions, retain_graph=retain_graph, materialize_grads=True
        )
        return tuple(hvp.to_dense() for hvp in hvps)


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
        self._objective = objective
        self._order = order
        self._floor_rms = floor_rms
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
            near.mul_(4 / 3).sub_(far, alpha=1 / 3)  # Richardson extrapolation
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
            weight_norm = max(norm(weight.detach()), floor)
            max_norm_ratio = max(max_norm_ratio, norm(component) / weight_norm)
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
            error_kind = "rounding" if step < min_step else "truncation"
            warnings.warn(
                f"relative_step={step:g}: {error_kind} error makes "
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
            # Λ a = p·a - p (p'a), with a = J v. The backward pass then multiplies by J'.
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
        weights = {name: p.detach() for name, p in zip(layout.slices, self._objective.parameters, strict=True)}
        # The first `make_dual` imports torch's decompositions, which use its own deprecated `torch.jit.script`.
        ignore_warning("`torch.jit.script` is not supported")
        with dual_level():
            dual_weights = {name: make_dual(weights[name], tangent) for name, tangent in layout.named_views(vector)}
            logits = functional_call(unwrap_model(self._module), dual_weights, (tokens,))
            logits = extract_logits(self._module, tokens, logits)
            tangent: Tensor = unpack_dual(logits).tangent
        return tangent


Hessian = DoubleBackward | FiniteDifferences
HVP_BACKENDS: Mapping[HessianForm, type[Hessian]] = {"exact": DoubleBackward, "finite_differences": FiniteDifferences}
"""The operator for each value of `dynamics.hessian`.

Exact HVPs are accurate to the precision of the weights but keep the gradient's autograd graph in memory. Finite
differences use the fused kernels and activation checkpointing of training, and need only the memory of a gradient.
"""


@contextmanager
def use_hvp_backend(backend: HessianForm, model: LanguageModel) -> Iterator[None]:
    """Temporarily configure a model for an HVP backend. Both backends disable autocast and TF32."""
    context = twice_differentiable(model) if backend == "exact" else full_precision(model.device)
    with native_recurrent_layers(model), context:
        yield
