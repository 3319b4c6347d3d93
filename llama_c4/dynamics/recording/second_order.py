"""Per-update statistics that need Hessian-vector products (HVPs).

They are measured on a fixed sample of training batches (the probe set). The sampling error of a statistic is estimated
as half the difference between its values on the two halves of the set (the split-half error). Directional curvature is
a mean over batches, so the halves give both the full value and its error without extra HVPs. An extreme eigenvalue is
not a mean, so it is computed on the full set and again on each half.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from llama_c4.dynamics.estimators.sharpness import (
    Ball,
    Cube,
    SpectralBalls,
    dual_norm,
    norm_sharpness,
    relative_sharpness,
)
from llama_c4.dynamics.estimators.spectrum import SpectralDensity, spectral_density
from llama_c4.dynamics.flat_params import FlatLayout, by_layer, dot, norm
from llama_c4.dynamics.lanczos import Extremes, extreme_eigenvalues
from llama_c4.dynamics.linear_operators import HookedOperator, MatVec
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.recording.context import StatisticResult, UpdateContext, format_key
from llama_c4.dynamics.recording.progress import ResumeState
from llama_c4.optim.optimizer import get_rule, has_single_lr
from llama_c4.optim.stability_threshold import compute_preconditioner_factor, compute_stability_scale

Scalars = dict[str, float]
MAX_PRODUCTS = 40
"""Maximum HVPs per eigenvalue search. Each HVP stores a model-sized Lanczos vector."""
TOLERANCE = 1e-2
"""Residual tolerance relative to the largest eigenvalue. An eigenvalue's relative error is about its square."""
HVP_COUNT_KEY = "sharpness/hessian_products"
DENSITY_SAMPLES, DENSITY_STEPS = 4, 15
"""Number of random vectors for the spectral density, and Lanczos steps per vector."""
GRID_POINTS = 400
"""Number of points at which the spectral density is evaluated."""
KERNEL_WIDTH = 0.3
"""Standard deviation of the density's Gaussian kernel, as a fraction of the mean spacing of one sample's nodes."""


def measure_curvature(context: UpdateContext) -> StatisticResult:
    """Measure the curvature along the update and the gradient, the stability ratio and the predicted loss change."""
    step, gradient, lr = context.weight_delta, context.snapshot.gradient, context.snapshot.lr
    squared_norms = {"update": norm(step) ** 2, "grad": norm(gradient) ** 2}

    def compute_forms(objective: Objective) -> Scalars:
        step_form, gradient_form = context.hessian(objective).quadratic_forms([step, gradient])
        return {"slope": dot(objective.gradient(), step), "update": step_form, "grad": gradient_form}

    def derive_scalars(values: Mapping[str, float]) -> Scalars:
        slope, update_form = values["slope"], values["update"]
        normalized = {
            f"curv/{name}": values[name] / squared_norms[name] if squared_norms[name] else math.nan
            for name in squared_norms
        }
        return normalized | {
            "curv/slope": slope,
            "curv/update_quadratic": update_form,
            "curv/stability_ratio": update_form / (-2 * slope) if slope < 0 else math.nan,
            "curv/predicted_change": slope + update_form / 2,
            **({"curv/grad_times_lr": lr * normalized["curv/grad"]} if has_single_lr(context.optimizer) else {}),
        }

    return StatisticResult(_measure_on_halves(context, compute_forms, derive_scalars) | {"curv/hessian_products": 2.0})


def measure_block_curvature(context: UpdateContext) -> Scalars:
    """Measure u_B'H u_B for each layer's update u_B, and the fraction of u'Hu that comes from cross-layer terms."""
    layout = context.layout
    layer_updates = {block: layout.masked(context.weight_delta, names) for block, names in by_layer(layout).items()}

    def compute_forms(objective: Objective) -> Scalars:
        values = context.hessian(objective).quadratic_forms([context.weight_delta, *layer_updates.values()])
        return dict(zip(("", *layer_updates), values, strict=True))

    def derive_scalars(values: Mapping[str, float]) -> Scalars:
        within = {format_key("curv/within", block): values[block] for block in layer_updates}
        full_form = values[""]
        return within | {"curv/cross_share": 1 - math.fsum(within.values()) / full_form if full_form else math.nan}

    return _measure_on_halves(context, compute_forms, derive_scalars) | {
        "curv/within_hessian_products": 1.0 + len(layer_updates)
    }


def _measure_on_halves(
    context: UpdateContext,
    compute_forms: Callable[[Objective], Scalars],
    derive_scalars: Callable[[Mapping[str, float]], Scalars],
) -> Scalars:
    """Compute scalars from means over the probe set, with split-half errors if the set has several batches."""
    probe_set = context.objective.probe_set
    if len(probe_set.batches) < 2:
        return derive_scalars(compute_forms(context.objective))
    halves = probe_set.halves()
    half_forms = [compute_forms(Objective(context.model, half, context.objective.passes)) for half in halves]
    half_weights = [half.num_targets / probe_set.num_targets for half in halves]
    full_scalars = derive_scalars(
        {key: sum(w * f[key] for w, f in zip(half_weights, half_forms, strict=True)) for key in half_forms[0]}
    )
    return _add_split_half_errors(full_scalars, *map(derive_scalars, half_forms))


def _add_split_half_errors(full: Scalars, even: Scalars, odd: Scalars) -> Scalars:
    return full | {f"{key}_error": abs(even[key] - odd[key]) / 2 for key in full}


def measure_sharpness(context: UpdateContext) -> StatisticResult:
    """Measure the extreme Hessian eigenvalues and the optimizer's distance from the edge of stability."""
    scalars, diagnostics = _run_searches(context, context.objective)
    if len(context.objective.probe_set.batches) > 1:
        halves, passes = context.objective.probe_set.halves(), context.objective.passes
        half_results = [_run_searches(context, Objective(context.model, half, passes)) for half in halves]
        scalars = _add_split_half_errors(scalars, *(half_scalars for half_scalars, _ in half_results))
        diagnostics[HVP_COUNT_KEY] += sum(half_diagnostics[HVP_COUNT_KEY] for _, half_diagnostics in half_results)
    return StatisticResult(scalars | diagnostics)


def _run_searches(context: UpdateContext, objective: Objective) -> tuple[Scalars, Scalars]:
    """Run the four iterative sharpness estimators, and return (estimates, convergence diagnostics)."""
    hessian = HookedOperator(context.hessian(objective), context.before_hvp)
    scalars, diagnostics = Scalars(), {HVP_COUNT_KEY: 0.0}
    for search in (_extremes, _relative, _preconditioned, _norm):
        # The function and class names are checkpoint keys: do not rename them.
        name = f"{search.__name__} {objective.probe_set.digest} {objective.dtype} {context.hessian.__name__}"
        result = dict(context.partial_result.get_or_compute(name, partial(search, context, objective, hessian)))
        diagnostics[HVP_COUNT_KEY] += result.pop(HVP_COUNT_KEY, 0.0)
        diagnostics |= {key: result.pop(key) for key in tuple(result) if key.endswith(("residual", "asymmetry"))}
        scalars |= result
    return scalars, diagnostics


def _extremes(context: UpdateContext, objective: Objective, hessian: MatVec, state: ResumeState) -> Scalars:
    """Measure the largest and the smallest Hessian eigenvalue with the Lanczos algorithm."""
    extremes, _ = extreme_eigenvalues(hessian, tolerance=TOLERANCE, max_products=MAX_PRODUCTS, standing=state)
    scalars = summarize_extremes(extremes)
    if has_single_lr(context.optimizer):
        scalars["sharpness/raw"] = extremes.top[0].value * context.snapshot.lr / 2
    return scalars | {HVP_COUNT_KEY: float(extremes.products)}


def summarize_extremes(extremes: Extremes) -> Scalars:
    """Convert the Hessian's extreme eigenvalues and their residuals to scalars."""
    scalars = {}
    for end, values in (("top", extremes.top), ("bottom", extremes.bottom)):
        for rank, ritz in enumerate(values, start=1):
            scalars[f"extremes/{end}_{rank}"] = ritz.value
            scalars[f"extremes/{end}_{rank}_residual"] = ritz.residual
    return scalars | {"extremes/asymmetry": extremes.asymmetry}


def _relative(context: UpdateContext, objective: Objective, hessian: MatVec, state: ResumeState) -> Scalars:
    """Measure the sharpness relative to the stability threshold. Returns {} if the threshold is unknown."""
    try:
        scale = compute_stability_scale(context.optimizer, objective.parameters)
    except ValueError:
        return {}
    extremes, _ = relative_sharpness(hessian, scale, tolerance=TOLERANCE, max_products=MAX_PRODUCTS, state=state)
    shared_factor = compute_preconditioner_factor(context.optimizer, objective.parameters)
    return summarize_relative(extremes, shared_factor) | {HVP_COUNT_KEY: float(extremes.products)}


def summarize_relative(extremes: Extremes, factor: Tensor | float | None) -> Scalars:
    """Convert the relative sharpness to scalars, with the preconditioned one if all parameters share `factor`."""
    top = extremes.top[0]
    scalars = {"sharpness/relative": top.value, "sharpness/relative_residual": top.residual}
    if isinstance(factor, float):
        scalars["sharpness/preconditioned"] = top.value / factor
    return scalars | {"sharpness/relative_asymmetry": extremes.asymmetry}


def _preconditioned(context: UpdateContext, objective: Objective, hessian: MatVec, state: ResumeState) -> Scalars:
    """Measure the top eigenvalue of the preconditioned Hessian if the parameters differ in learning rate or momentum.

    If they all share these values, this returns {}, and `_relative` derives the eigenvalue from its own result.
    """
    scale = compute_preconditioner_factor(context.optimizer, objective.parameters)
    if not isinstance(scale, Tensor):
        return {}
    extremes, _ = relative_sharpness(hessian, scale, tolerance=TOLERANCE, max_products=MAX_PRODUCTS, state=state)
    return {
        "sharpness/preconditioned": extremes.top[0].value,
        "sharpness/preconditioned_residual": extremes.top[0].residual,
        HVP_COUNT_KEY: float(extremes.products),
    }


def _norm(context: UpdateContext, objective: Objective, hessian: MatVec, state: ResumeState) -> Scalars:
    """Measure the generalized sharpness under the optimizer's norm. Returns {} except for sign descent and Muon.

    The gradient is computed on the probe set, like the Hessian.
    """
    ball = build_norm_ball(context.optimizer, context.layout, objective.parameters)
    if ball is None:
        return {}
    gradient = objective.gradient()
    result = norm_sharpness(hessian, ball, starts=[gradient], random_starts=1, tolerance=TOLERANCE, state=state)
    relative = context.snapshot.lr * result.value / (2 * dual_norm(ball, gradient))
    return {"sharpness/norm": relative, HVP_COUNT_KEY: float(result.products)}


def measure_spectrum(context: UpdateContext) -> StatisticResult:
    """Estimate the Hessian's trace and spectral density by stochastic Lanczos quadrature."""
    objective = context.objective
    hessian = HookedOperator(context.hessian(objective), context.before_hvp)
    state = context.partial_result.get_search_state(
        f"spectrum {objective.probe_set.digest} {objective.dtype} {context.hessian.__name__}"
    )
    return summarize_density(spectral_density(hessian, samples=DENSITY_SAMPLES, steps=DENSITY_STEPS, state=state))


def summarize_density(density: SpectralDensity) -> StatisticResult:
    """Convert a spectral density to scalars with standard errors, and to a smoothed curve on a grid."""
    mean, negative = density.mean(lambda nodes: nodes), density.mean(lambda nodes: (nodes < 0).double())
    nodes = torch.cat([sample_nodes for sample_nodes, _ in density.samples])
    span = float(nodes.max() - nodes.min()) or 1.0
    width = KERNEL_WIDTH * span / max(len(sample_nodes) for sample_nodes, _ in density.samples)
    bounds = float(nodes.min()) - 3 * width, float(nodes.max()) + 3 * width
    grid = torch.linspace(*bounds, GRID_POINTS, dtype=torch.float64)
    curve, error = density.smooth(grid, width=width)
    arrays = {"grid": grid, "density": curve} | ({"density_error": error} if len(density.samples) > 1 else {})
    scalars = {
        "spectrum/trace": mean.value * density.size,
        "spectrum/trace_error": mean.error * density.size,
        "spectrum/negative_share": negative.value,
        "spectrum/negative_share_error": negative.error,
        "spectrum/hessian_products": float(sum(len(sample_nodes) for sample_nodes, _ in density.samples)),
    }
    return StatisticResult(scalars, {f"spectrum/{name}": np.asarray(values) for name, values in arrays.items()})


def build_norm_ball(
    optimizer: torch.optim.Optimizer, layout: FlatLayout, parameters: Sequence[nn.Parameter]
) -> Ball | None:
    """Build the unit ball whose extreme points are the optimizer's updates at lr = 1 without momentum.

    Returns None for optimizers other than sign descent and Muon, and if parameter groups have their own learning rates.
    """
    if (rule := get_rule(optimizer)) is None or not has_single_lr(optimizer):
        return None
    if rule.update_norm == "max":
        return Cube()
    if rule.update_norm == "spectral":
        radii = rule.step_sizes(optimizer.param_groups)
        named_parameters = zip(layout.slices, parameters, strict=True)
        return SpectralBalls(layout, {name: radii[p] for name, p in named_parameters if p in radii})
    return None
