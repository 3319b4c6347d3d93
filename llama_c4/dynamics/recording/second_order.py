"""The statistics of an update that need Hessian products on the probe set.

Curvature is linear in the probe set, so both halves give the whole for no extra product, and their difference its
error. A largest eigenvalue is no mean: it is measured again on each half.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from llama_c4.dynamics.estimators.norm_sharpness import Ball, Cube, SpectralBalls, dual_norm, norm_sharpness
from llama_c4.dynamics.estimators.sharpness import relative_sharpness
from llama_c4.dynamics.estimators.spectrum import SpectralDensity, spectral_density
from llama_c4.dynamics.flat_params import FlatLayout, by_layer, dot, norm
from llama_c4.dynamics.lanczos import extreme_eigenvalues
from llama_c4.dynamics.linear_operators import MatVec, Watched
from llama_c4.dynamics.objective import Objective
from llama_c4.dynamics.recording.context import Found, Moment, key_of
from llama_c4.dynamics.recording.partial_result import SearchState
from llama_c4.optim.matrix_optimizer import MatrixOptimizer
from llama_c4.optim.stability_threshold import preconditioner, stability_scale

Numbers = dict[str, float]
MAX_PRODUCTS = 40
"""Of one search for eigenvalues; each keeps a vector of the model's size."""
TOLERANCE = 1e-2
"""Of the residual of an eigenvalue, relative to the largest; its error is about the square."""
PRODUCTS = "sharpness/hessian_products"
DENSITY_SAMPLES, DENSITY_STEPS = 4, 15
"""Random starts of the spectral density, and the products of each."""
GRID_POINTS = 400
"""Of the density."""
WIDTH = 0.3
"""Standard deviation of a node in the density, as a part of the mean distance between the nodes of a start."""


def curvature(moment: Moment) -> Found:
    """Along update and gradient, and what that says of the step."""
    step, gradient, lr = moment.change, moment.seen.gradient, moment.seen.lr
    lengths = {"update": norm(step) ** 2, "grad": norm(gradient) ** 2}

    def forms(objective: Objective) -> Numbers:
        along_step, along_gradient = moment.hessian(objective).quadratic_forms([step, gradient])
        return {"slope": dot(objective.gradient(), step), "update": along_step, "grad": along_gradient}

    def numbers(found: Mapping[str, float]) -> Numbers:
        slope, along = found["slope"], found["update"]
        normalised = {f"curv/{name}": found[name] / lengths[name] if lengths[name] else math.nan for name in lengths}
        return normalised | {
            "curv/slope": slope,
            "curv/update_quadratic": along,
            "curv/stability_ratio": along / (-2 * slope) if slope < 0 else math.nan,
            "curv/predicted_change": slope + along / 2,
            "curv/grad_times_lr": lr * normalised["curv/grad"],
        }

    return Found(_of_halves(moment, forms, numbers) | {"curv/hessian_products": 2.0})


def curvature_of_blocks(moment: Moment) -> Numbers:
    """u_B'H u_B of the update's part in every layer, and the share of u'Hu that lies between layers."""
    layout = moment.layout
    parts = {block: layout.masked(moment.change, names) for block, names in by_layer(layout).items()}

    def forms(objective: Objective) -> Numbers:
        found = moment.hessian(objective).quadratic_forms([moment.change, *parts.values()])
        return dict(zip(("", *parts), found, strict=True))

    def numbers(found: Mapping[str, float]) -> Numbers:
        within = {key_of("curv/within", block): found[block] for block in parts}
        total = found[""]
        return within | {"curv/cross_share": 1 - math.fsum(within.values()) / total if total else math.nan}

    return _of_halves(moment, forms, numbers) | {"curv/within_hessian_products": 1.0 + len(parts)}


def _of_halves(
    moment: Moment, forms: Callable[[Objective], Numbers], numbers: Callable[[Mapping[str, float]], Numbers]
) -> Numbers:
    """Numbers made of forms that are means over the probe set, with their errors where it has two halves."""
    probe_set = moment.objective.probe_set
    if len(probe_set.batches) < 2:
        return numbers(forms(moment.objective))
    halves = probe_set.halves()
    found = [forms(Objective(moment.model, half)) for half in halves]
    weights = [half.num_targets / probe_set.num_targets for half in halves]
    whole = numbers({key: sum(w * f[key] for w, f in zip(weights, found, strict=True)) for key in found[0]})
    return _with_errors(whole, *map(numbers, found))


def _with_errors(whole: Numbers, even: Numbers, odd: Numbers) -> Numbers:
    return whole | {f"{key}_error": abs(even[key] - odd[key]) / 2 for key in whole}


def sharpness(moment: Moment) -> Found:
    """Both ends of the spectrum, and how near the optimizer is to its edge of stability."""
    numbers, told = _sharpness(moment, moment.objective)
    if len(moment.objective.probe_set.batches) > 1:
        halves = (_sharpness(moment, Objective(moment.model, half)) for half in moment.objective.probe_set.halves())
        found = list(halves)
        numbers = _with_errors(numbers, *(own for own, _ in found))
        told[PRODUCTS] += sum(own[PRODUCTS] for _, own in found)
    return Found(numbers | told)


def _sharpness(moment: Moment, objective: Objective) -> tuple[Numbers, Numbers]:
    """The numbers that depend on the sample of tokens, and what tells how well they were found."""
    hessian = Watched(moment.hessian(objective), moment.before_product)
    numbers, told = Numbers(), {PRODUCTS: 0.0}
    for search in (_extremes, _relative, _preconditioned, _norm):
        name = f"{search.__name__} {objective.probe_set.digest} {objective.dtype} {moment.hessian.__name__}"
        found = dict(moment.unfinished.numbers(name, partial(search, moment, objective, hessian)))
        told[PRODUCTS] += found.pop(PRODUCTS, 0.0)
        told |= {key: found.pop(key) for key in tuple(found) if key.endswith(("residual", "asymmetry"))}
        numbers |= found
    return numbers, told


def _extremes(moment: Moment, objective: Objective, hessian: MatVec, state: SearchState) -> Numbers:
    found, _ = extreme_eigenvalues(hessian, tolerance=TOLERANCE, max_products=MAX_PRODUCTS, standing=state)
    top, bottom = found.top[0], found.bottom[0]
    return {
        "extremes/top_1": top.value,
        "extremes/top_1_residual": top.residual,
        "extremes/bottom_1": bottom.value,
        "extremes/bottom_1_residual": bottom.residual,
        "extremes/asymmetry": found.asymmetry,
        "sharpness/raw": top.value * moment.seen.lr / 2,
        PRODUCTS: float(found.products),
    }


def _relative(moment: Moment, objective: Objective, hessian: MatVec, state: SearchState) -> Numbers:
    """Nothing where no edge is known."""
    try:
        scale = stability_scale(moment.optimizer, objective.parameters)
    except ValueError:
        return {}
    found, _ = relative_sharpness(hessian, scale, tolerance=TOLERANCE, max_products=MAX_PRODUCTS, state=state)
    shared = preconditioner(moment.optimizer, objective.parameters)
    return {
        "sharpness/relative": found.top[0].value,
        **({"sharpness/preconditioned": found.top[0].value / shared} if isinstance(shared, float) else {}),
        "sharpness/relative_residual": found.top[0].residual,
        "sharpness/relative_asymmetry": found.asymmetry,
        PRODUCTS: float(found.products),
    }


def _preconditioned(moment: Moment, objective: Objective, hessian: MatVec, state: SearchState) -> Numbers:
    """Where the parameters differ in learning rate or momentum; else it follows from the relative sharpness."""
    scale = preconditioner(moment.optimizer, objective.parameters)
    if not isinstance(scale, Tensor):
        return {}
    found, _ = relative_sharpness(hessian, scale, tolerance=TOLERANCE, max_products=MAX_PRODUCTS, state=state)
    return {
        "sharpness/preconditioned": found.top[0].value,
        "sharpness/preconditioned_residual": found.top[0].residual,
        PRODUCTS: float(found.products),
    }


def _norm(moment: Moment, objective: Objective, hessian: MatVec, state: SearchState) -> Numbers:
    """Nothing for an optimizer without a ball. The gradient is that of the probe set, whose Hessian it is."""
    ball = ball_of(moment.optimizer, moment.layout, objective.parameters)
    if ball is None:
        return {}
    gradient = objective.gradient()
    found = norm_sharpness(hessian, ball, starts=[gradient], random_starts=1, tolerance=TOLERANCE, state=state)
    number = moment.seen.lr * found.value / (2 * dual_norm(ball, gradient))
    return {"sharpness/norm": number, PRODUCTS: float(found.products)}


def spectrum(moment: Moment) -> Found:
    """Trace and density of the whole spectrum, by random starts."""
    objective = moment.objective
    hessian = Watched(moment.hessian(objective), moment.before_product)
    state = moment.unfinished.state_of(
        f"spectrum {objective.probe_set.digest} {objective.dtype} {moment.hessian.__name__}"
    )
    return described(spectral_density(hessian, samples=DENSITY_SAMPLES, steps=DENSITY_STEPS, state=state))


def described(density: SpectralDensity) -> Found:
    """A density as numbers with the standard errors of the random starts, and as a curve over a grid."""
    mean, negative = density.mean(lambda nodes: nodes), density.mean(lambda nodes: (nodes < 0).double())
    nodes = torch.cat([own for own, _ in density.samples])
    span = float(nodes.max() - nodes.min()) or 1.0
    width = WIDTH * span / max(len(own) for own, _ in density.samples)
    ends = float(nodes.min()) - 3 * width, float(nodes.max()) + 3 * width
    grid = torch.linspace(*ends, GRID_POINTS, dtype=torch.float64)
    curve, error = density.smoothed(grid, width=width)
    arrays = {"grid": grid, "density": curve} | ({"density_error": error} if len(density.samples) > 1 else {})
    numbers = {
        "spectrum/trace": mean.value * density.size,
        "spectrum/trace_error": mean.error * density.size,
        "spectrum/negative_share": negative.value,
        "spectrum/negative_share_error": negative.error,
        "spectrum/hessian_products": float(sum(len(own) for own, _ in density.samples)),
    }
    return Found(numbers, {f"spectrum/{name}": np.asarray(values) for name, values in arrays.items()})


def ball_of(optimizer: torch.optim.Optimizer, layout: FlatLayout, parameters: Sequence[nn.Parameter]) -> Ball | None:
    """The unit ball whose furthest points the updates are, without momentum and for lr = 1; None for other rules."""
    semantics = {group["semantics"].split("/")[0] for group in optimizer.param_groups if "semantics" in group}
    if semantics == {"sign"}:
        return Cube()
    if isinstance(optimizer, MatrixOptimizer) and semantics == {"muon"}:
        lengths = optimizer.update_lengths()
        names = zip(layout.places, parameters, strict=True)
        return SpectralBalls(layout, {name: lengths[p] for name, p in names if p in lengths})
    return None
