"""Per-update statistics that need Hessian-vector products (HVPs).

They are measured on a fixed sample of training batches (the probe set). The sampling error of a statistic is estimated
as half the difference between its values on the two halves of the set (the split-half error). Directional curvature is
a mean over batches, so the halves give both the full value and its error without extra HVPs. An extreme eigenvalue is
not a mean, so it is computed on the full set and again on each half.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np
import torch

from llama_c4.dynamics.estimators.spectrum import SpectralDensity, spectral_density
from llama_c4.dynamics.flat_params import by_layer, dot, norm
from llama_c4.dynamics.linear_operators import HookedOperator
from llama_c4.dynamics.objective import Objective, SplitHalf
from llama_c4.dynamics.recording.context import StatisticResult, UpdateContext, format_key
from llama_c4.dynamics.recording.progress import ResumeState
from llama_c4.dynamics.sharpness_searches import Search, SharpnessSearches, Threshold, is_diagnostic
from llama_c4.optim.optimizer import has_single_lr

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
    halves = context.objective.halves()
    half_forms = [compute_forms(half) for half in halves]
    half_weights = [half.probe_set.num_targets / probe_set.num_targets for half in halves]
    full_scalars = derive_scalars(
        {key: sum(w * f[key] for w, f in zip(half_weights, half_forms, strict=True)) for key in half_forms[0]}
    )
    return _add_split_half_errors(full_scalars, *map(derive_scalars, half_forms))


def _add_split_half_errors(full: Scalars, even: Scalars, odd: Scalars) -> Scalars:
    return full | {f"{key}_error": SplitHalf(full[key], even[key], odd[key]).error for key in full}


def measure_sharpness(context: UpdateContext) -> StatisticResult:
    """Measure the extreme Hessian eigenvalues and the optimizer's distance from the edge of stability.

    An extreme eigenvalue is not a mean over batches, so its error needs new searches on each half of the probe set.
    """
    threshold = Threshold.from_optimizer(context.optimizer, context.model, context.snapshot.lr)
    searches = SharpnessSearches(threshold, TOLERANCE, MAX_PRODUCTS).select()
    scalars, diagnostics = _run_searches(context, searches, context.objective)
    if len(context.objective.probe_set.batches) > 1:
        half_results = [_run_searches(context, searches, half) for half in context.objective.halves()]
        scalars = _add_split_half_errors(scalars, *(half_scalars for half_scalars, _ in half_results))
        diagnostics[HVP_COUNT_KEY] += sum(half_diagnostics[HVP_COUNT_KEY] for _, half_diagnostics in half_results)
    return StatisticResult(scalars | diagnostics)


def _run_searches(
    context: UpdateContext, searches: Mapping[str, Search], objective: Objective
) -> tuple[Scalars, Scalars]:
    """Run or resume the searches on one loss, and return (estimates, convergence diagnostics)."""
    hessian = HookedOperator(context.hessian(objective), context.before_hvp)

    def run(search: Search, state: ResumeState) -> Scalars:
        result = search(objective, hessian, state)
        return result.scalars | {HVP_COUNT_KEY: float(result.num_hvps)}

    scalars, diagnostics = Scalars(), {HVP_COUNT_KEY: 0.0}
    for name, search in searches.items():
        checkpoint_key = _format_search_key(f"_{name}", context, objective)
        result = dict(context.partial_result.get_or_compute(checkpoint_key, partial(run, search)))
        diagnostics[HVP_COUNT_KEY] += result.pop(HVP_COUNT_KEY, 0.0)
        diagnostics |= {key: result.pop(key) for key in tuple(result) if is_diagnostic(key)}
        scalars |= result
    return scalars, diagnostics


def _format_search_key(name: str, context: UpdateContext, objective: Objective) -> str:
    """Format the key under which checkpoints store a search's progress. It includes the HVP operator's class name."""
    return f"{name} {objective.probe_set.digest} {objective.dtype} {context.hessian.__name__}"


def measure_spectrum(context: UpdateContext) -> StatisticResult:
    """Estimate the Hessian's trace and spectral density by stochastic Lanczos quadrature."""
    objective = context.objective
    hessian = HookedOperator(context.hessian(objective), context.before_hvp)
    state = context.partial_result.get_search_state(_format_search_key("spectrum", context, objective))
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
