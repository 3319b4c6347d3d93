"""The statistics that training records: a function for each, and the table `STATISTICS` at the end.

The sampling error of a curvature is the split-half error: half the difference between its values on the two halves of
the probe set.

Notation: D = number of parameters.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch
from torch import Tensor

from llama_c4.dynamics.estimators.directional_curvature import Secant
from llama_c4.dynamics.estimators.gradient_noise import measure_anti_alignment, noise_scale
from llama_c4.dynamics.estimators.line_probe import Line, LineFit, probe_blocks, probe_line
from llama_c4.dynamics.estimators.spectrum import SpectralDensity, spectral_density
from llama_c4.dynamics.estimators.tensor_statistics import (
    cosine,
    ratio,
    singular_values,
    sum_by_block,
    summarize,
    tensor_dots,
)
from llama_c4.dynamics.flat_params import by_kind, by_layer, dot, norm
from llama_c4.dynamics.linear_operators import HookedOperator
from llama_c4.dynamics.objective import Objective, SplitHalf
from llama_c4.dynamics.passes import PassResult
from llama_c4.dynamics.recording.context import (
    WHOLE_MODEL,
    StatisticResult,
    UpdateContext,
    build_parameter_blocks,
    format_key,
)
from llama_c4.dynamics.recording.micro_batches import MicroBatchRows, MicroBatchStats
from llama_c4.dynamics.recording.progress import ResumeState
from llama_c4.dynamics.recording.update_snapshot import Snapshot
from llama_c4.dynamics.sharpness_searches import Search, SharpnessSearches, Threshold, is_diagnostic
from llama_c4.optim.optimizer import compute_decay_rates, has_single_lr

Scalars = dict[str, float]
MAX_PRODUCTS = 40
"""Maximum Hessian-vector products (HVPs) per eigenvalue search. Each HVP stores a model-sized Lanczos vector."""
TOLERANCE = 1e-2
"""Residual tolerance relative to the largest eigenvalue. An eigenvalue's relative error is about its square."""
HVP_COUNT_KEY = "sharpness/hessian_products"
DENSITY_SAMPLES = 4
"""Number of random vectors for the spectral density."""
DENSITY_STEPS = 15
"""Lanczos steps per vector."""
GRID_POINTS = 400
"""Number of points at which the spectral density is evaluated."""
KERNEL_WIDTH = 0.3
"""Standard deviation of the density's Gaussian kernel, as a fraction of the mean spacing of one sample's nodes."""


# --- norms, cosines, ratios -------------------------------------------------------------------------------------------


def measure_norms(context: UpdateContext) -> StatisticResult:
    """Measure the norms of the gradient, the update and the weights.

    If the previous update is available, also measure cosine similarities to it and, in full-batch runs, its secant.
    """
    layout = context.layout
    snapshot = context.snapshot
    vectors = {"grad": snapshot.gradient, "update": context.weight_delta, "weight": context.weights}
    squared_norms = {name: tensor_dots(layout, v, v) for name, v in vectors.items()}
    gradient_update_dots = tensor_dots(layout, snapshot.gradient, context.weight_delta)

    blocks = build_parameter_blocks(layout)
    block_squares = {name: sum_by_block(dots, blocks) for name, dots in squared_norms.items()}
    scalars: dict[str, float] = {}
    for name, squares in block_squares.items():
        for block, square in squares.items():
            scalars[format_key(f"norm/{name}", block)] = math.sqrt(square)
    for block, gu in sum_by_block(gradient_update_dots, blocks).items():
        gg = block_squares["grad"][block]
        uu = block_squares["update"][block]
        ww = block_squares["weight"][block]
        scalars[format_key("ratio/update_over_weight", block)] = ratio(uu, ww)
        scalars[format_key("cos/update_descent", block)] = cosine(-gu, gg, uu)

    scalars |= _measure_without_decay(context)
    if context.previous is not None:
        scalars |= _compare_with_previous(context, context.previous, block_squares)
    arrays = {f"norm/{name}": np.sqrt(list(dots.values())) for name, dots in squared_norms.items()}
    return StatisticResult(scalars, arrays)


def _measure_without_decay(context: UpdateContext) -> dict[str, float]:
    """Measure the update's norm and its cosine with the descent direction, excluding weight decay."""
    rates = compute_decay_rates(context.optimizer, context.objective.parameters)
    if rates is None:
        return {}

    step_without_decay = context.weight_delta.clone()
    step_views = context.layout.views(step_without_decay)
    weight_views = context.layout.views(context.weights)
    for step_view, weight, rate in zip(step_views, weight_views, rates, strict=True):
        step_view.add_(weight * rate)

    gradient = context.snapshot.gradient
    squared_norm = dot(step_without_decay, step_without_decay)
    descent_cosine = cosine(-dot(step_without_decay, gradient), squared_norm, dot(gradient, gradient))
    return {"norm/update_without_decay": math.sqrt(squared_norm), "cos/update_descent_without_decay": descent_cosine}


def _compare_with_previous(
    context: UpdateContext, previous: Snapshot, block_squares: dict[str, dict[str, float]]
) -> dict[str, float]:
    """Measure cosine similarities to the previous update and, in full-batch runs, the secant along it."""
    assert previous.change is not None
    layout = context.layout
    blocks = build_parameter_blocks(layout)
    pairs = {
        "cos/grad_prevgrad": (context.snapshot.gradient, previous.gradient, block_squares["grad"]),
        "cos/update_prevupdate": (context.weight_delta, previous.change, block_squares["update"]),
    }
    scalars: dict[str, float] = {}
    for key, (vector, previous_vector, current_squares) in pairs.items():
        cross_dots = sum_by_block(tensor_dots(layout, vector, previous_vector), blocks)
        previous_squares = sum_by_block(tensor_dots(layout, previous_vector, previous_vector), blocks)
        for block in blocks:
            scalars[format_key(key, block)] = cosine(cross_dots[block], current_squares[block], previous_squares[block])

    if context.is_full_batch:
        secant = build_secant(context.snapshot, previous)
        scalars |= {
            "secant/stability_ratio": secant.stability_ratio,
            "secant/a_star": secant.a_star,
            "secant/curvature": secant.curvature,
            "secant/directional_smoothness": secant.directional_smoothness,
            "secant/smoothness": secant.smoothness,
            "secant/third_derivative": secant.third_derivative,
            "secant/slope": secant.slopes[0],
            "secant/ascent": float(secant.is_ascent),
        }
    return scalars


def build_secant(snapshot: Snapshot, previous: Snapshot) -> Secant:
    """Build the secant along the previous update from two gradients of the same loss."""
    assert previous.change is not None
    return Secant(
        losses=(previous.loss, snapshot.loss),
        slopes=(dot(previous.gradient, previous.change), dot(snapshot.gradient, previous.change)),
        update_norm=norm(previous.change),
        gradient_change=norm(snapshot.gradient - previous.gradient),
    )


# --- gradient noise ---------------------------------------------------------------------------------------------------


def measure_noise(context: UpdateContext) -> StatisticResult:
    """Measure the gradient noise scale and the fraction of micro-batch gradients that oppose the previous gradient.

    Uses the update's micro-batches if the engine exposes them, and the batches of the probe set otherwise.
    """
    micro_batches = context.micro_batches
    gradient = context.snapshot.gradient
    if micro_batches is None:
        micro_batches, gradient = _measure_probe_set_gradients(context)
    if len(micro_batches) < 2:
        return StatisticResult()

    layout = context.layout
    scalars: dict[str, float] = {}
    columns = {name: column for column, name in enumerate(layout.slices)}
    mean_squares = tensor_dots(layout, gradient, gradient)
    for block, names in build_parameter_blocks(layout).items():
        block_columns = [columns[name] for name in names]
        squared_norms = micro_batches.squared_norms[:, block_columns].sum(axis=1)  # [micro-batches]
        squared_mean = math.fsum(mean_squares[name] for name in names)
        scale = noise_scale(squared_norms, micro_batches.num_targets, squared_mean)
        if block == WHOLE_MODEL:
            context.noise.add(scale)

        b_simple_key = format_key("gns/b_simple", block)
        trace_key = format_key("gns/trace", block)
        scalars |= {b_simple_key: scale.b_simple, f"{b_simple_key}_error": scale.b_simple_error}
        scalars |= {trace_key: scale.trace, f"{trace_key}_error": scale.trace_error}
        scalars[format_key("gns/squared_gradient", block)] = scale.squared_gradient
        # Also report the noise scale relative to this update's exact gradient, which needs no bias correction.
        is_from_update = micro_batches is context.micro_batches  # rather than from the probe set
        if is_from_update:
            key = format_key("gns/b_simple_of_set", block)
            denominator = squared_mean or math.nan
            scalars |= {key: scale.trace / denominator, f"{key}_error": scale.trace_error / denominator}

    scalars |= {
        "gns/b_simple_sequences": scalars["gns/b_simple"] / context.context_length,
        "gns/b_simple_average": context.noise.b_simple,
        "gns/b_simple_average_error": context.noise.error,
        "gns/negative_share": context.noise.negative_share,
        "gns/micro_batches": float(len(micro_batches)),
        "gns/micro_batch_targets": float(micro_batches.num_targets.mean()),
    }

    alignments = micro_batches.alignments.sum(axis=1)  # [micro-batches]
    if context.previous is not None:
        mean_alignment = dot(gradient, context.previous.gradient)
        anti_alignment = measure_anti_alignment(alignments, mean_alignment)
        scalars |= {
            "gns/anti_aligned": anti_alignment.share,
            "gns/anti_aligned_expected": anti_alignment.expected,
            "gns/anti_aligned_zeros": anti_alignment.zeros,
            "gns/alignment_deviation": anti_alignment.deviation,
        }
    arrays = {
        "micro/targets": micro_batches.num_targets,
        "micro/loss": micro_batches.losses,
        "micro/squared_norm": micro_batches.squared_norms,
        "micro/alignment": alignments,
    }
    return StatisticResult(scalars, arrays)


def _measure_probe_set_gradients(context: UpdateContext) -> tuple[MicroBatchStats, Tensor]:
    """Treat the probe set's batches as micro-batches, and return their statistics and mean gradient [D]."""
    objective = context.objective
    previous_gradient = None if context.previous is None else context.previous.gradient
    observe = partial(_observe_batches, objective, previous_gradient)
    mean_gradient, shares = objective.passes.run(observe, range(len(objective.probe_set.batches)))

    rows = MicroBatchRows()
    for share in shares:
        rows.merge(share, objective.device)
    micro_batches = rows.compute_stats()
    assert micro_batches is not None and mean_gradient is not None
    return micro_batches, mean_gradient


def _observe_batches(objective: Objective, previous: Tensor | None, indices: Sequence[int]) -> PassResult:
    """Compute the rows of some batches of the probe set, and their share of its mean gradient [D]."""
    rows = MicroBatchRows()
    mean_gradient = objective.zeros()
    previous_gradient = None if previous is None else objective.layout.views(previous)
    for index in indices:
        batch = objective.probe_set.batches[index]
        with torch.enable_grad():
            loss = objective.model.loss_sum(batch.tokens, batch.targets)
            gradients = [g.to_dense() for g in torch.autograd.grad(loss, objective.parameters, materialize_grads=True)]
        rows.add(index, gradients, loss, batch.num_targets, previous_gradient)
        objective.add(mean_gradient, gradients, over=objective.probe_set.num_targets)
    return mean_gradient, [rows.state_dict()]


# --- line probes ------------------------------------------------------------------------------------------------------


def measure_line(context: UpdateContext) -> StatisticResult:
    """Measure the loss at seven points along the update, and fit a cubic and a quartic."""
    return summarize_line(probe_line(context.objective, context.weight_delta, context.model.token_losses))


def summarize_line(line: Line, block: str = WHOLE_MODEL) -> StatisticResult:
    """Convert a line probe along one block's update to scalars and arrays."""
    cubic = line.fit(3)
    full_step_index = list(line.points).index(1.0)
    scalars = {
        **_fit_with_error(line, "line/a_star", lambda fit: fit.a_star),
        **_fit_with_error(line, "line/slope", lambda fit: fit.slope),
        **_fit_with_error(line, "line/curvature", lambda fit: fit.curvature),
        **_fit_with_error(line, "line/stability_ratio", lambda fit: fit.stability_ratio),
        **_fit_with_error(line, "line/a_star_quartic", lambda fit: fit.a_star, degree=4),
        "line/residual": cubic.residual,
        "line/ascent": float(cubic.is_ascent),
        "line/beyond_grid": float(cubic.is_beyond_grid),
        "line/change": float(line.changes[full_step_index]),
        "line/change_error": float(line.errors[full_step_index]),
    }
    arrays = {"line/points": line.points, "line/changes": line.changes, "line/errors": line.errors}
    return StatisticResult(
        {_add_block_to_key(key, block): value for key, value in scalars.items()},
        {format_key(key, block): values for key, values in arrays.items()},
    )


def _add_block_to_key(key: str, block: str) -> str:
    """Insert a block's name into a key: `line/slope_error` becomes `line/slope/layers.0_error`."""
    name = key.removesuffix("_error")
    suffix = key.removeprefix(name)
    return format_key(name, block) + suffix


def _fit_with_error(
    line: Line, key: str, statistic: Callable[[LineFit], float], *, degree: int = 3
) -> dict[str, float]:
    if len(line.num_targets) < 2:
        return {key: statistic(line.fit(degree))}
    estimate = line.split_half(lambda half: statistic(half.fit(degree)))
    return {key: estimate.value, f"{key}_error": estimate.error}


def measure_blocks(context: UpdateContext) -> StatisticResult:
    """Measure the loss change and curvature from each layer's update separately, and the interaction between layers."""
    changes = probe_blocks(
        context.objective, context.weight_delta, context.model.token_losses, by_layer(context.layout)
    )
    scalars = {"line/interaction": changes.interaction, "line/interaction_error": changes.errors["interaction"]}
    for block, change in changes.blocks.items():
        scalars |= {f"line/change/{block}": change, f"line/change/{block}_error": changes.errors[block]}
    return StatisticResult(scalars | _measure_block_curvature(context))


# --- directional curvature --------------------------------------------------------------------------------------------


def measure_curvature(context: UpdateContext) -> StatisticResult:
    """Measure the curvature along the update and the gradient, the stability ratio and the predicted loss change."""
    step = context.weight_delta
    gradient = context.snapshot.gradient
    squared_norms = {"update": norm(step) ** 2, "grad": norm(gradient) ** 2}

    def compute_forms(objective: Objective) -> Scalars:
        step_form, gradient_form = context.hessian(objective).quadratic_forms([step, gradient])
        return {"slope": dot(objective.gradient(), step), "update": step_form, "grad": gradient_form}

    def derive_scalars(values: Mapping[str, float]) -> Scalars:
        scalars = {}
        for name, squared_norm in squared_norms.items():
            scalars[f"curv/{name}"] = values[name] / squared_norm if squared_norm else math.nan

        slope = values["slope"]  # g'u
        update_form = values["update"]  # u'Hu
        scalars["curv/slope"] = slope
        scalars["curv/update_quadratic"] = update_form
        scalars["curv/stability_ratio"] = update_form / (-2 * slope) if slope < 0 else math.nan
        scalars["curv/predicted_change"] = slope + update_form / 2
        if has_single_lr(context.optimizer):
            scalars["curv/grad_times_lr"] = context.snapshot.lr * scalars["curv/grad"]
        return scalars

    estimates = _measure_on_halves(context, compute_forms, derive_scalars)
    return StatisticResult(estimates | {"curv/hessian_products": 2.0})


def _measure_block_curvature(context: UpdateContext) -> Scalars:
    """Measure u_B'H u_B for each layer's update u_B, and the fraction of u'Hu that comes from cross-layer terms."""
    layout = context.layout
    layer_updates = {block: layout.masked(context.weight_delta, names) for block, names in by_layer(layout).items()}

    def compute_forms(objective: Objective) -> Scalars:
        values = context.hessian(objective).quadratic_forms([context.weight_delta, *layer_updates.values()])
        return dict(zip((WHOLE_MODEL, *layer_updates), values, strict=True))

    def derive_scalars(values: Mapping[str, float]) -> Scalars:
        within = {format_key("curv/within", block): values[block] for block in layer_updates}
        full_form = values[WHOLE_MODEL]
        cross_share = 1 - math.fsum(within.values()) / full_form if full_form else math.nan
        return within | {"curv/cross_share": cross_share}

    estimates = _measure_on_halves(context, compute_forms, derive_scalars)
    return estimates | {"curv/within_hessian_products": 1.0 + len(layer_updates)}


def _measure_on_halves(
    context: UpdateContext,
    compute_forms: Callable[[Objective], Scalars],
    derive_scalars: Callable[[Mapping[str, float]], Scalars],
) -> Scalars:
    """Compute scalars from means over the probe set, with split-half errors if the set has several batches.

    The halves give both the full value and its error, without extra HVPs.
    """
    probe_set = context.objective.probe_set
    if len(probe_set.batches) < 2:
        return derive_scalars(compute_forms(context.objective))

    halves = context.objective.halves()
    half_forms = [compute_forms(half) for half in halves]
    half_weights = [half.probe_set.num_targets / probe_set.num_targets for half in halves]
    full_forms: Scalars = {}
    for key in half_forms[0]:
        full_forms[key] = sum(weight * forms[key] for weight, forms in zip(half_weights, half_forms, strict=True))

    even_forms, odd_forms = half_forms
    return _add_split_half_errors(derive_scalars(full_forms), derive_scalars(even_forms), derive_scalars(odd_forms))


def _add_split_half_errors(full: Scalars, even: Scalars, odd: Scalars) -> Scalars:
    return full | {f"{key}_error": SplitHalf(full[key], even[key], odd[key]).error for key in full}


# --- sharpness and spectrum -------------------------------------------------------------------------------------------


def measure_sharpness(context: UpdateContext) -> StatisticResult:
    """Measure the extreme Hessian eigenvalues and the optimizer's distance from the edge of stability.

    An extreme eigenvalue is not a mean over batches, so its error needs new searches on each half of the probe set.
    """
    threshold = Threshold.from_optimizer(context.optimizer, context.model, context.snapshot.lr)
    searches = SharpnessSearches(threshold, TOLERANCE, MAX_PRODUCTS).select()
    scalars, diagnostics = _run_searches(context, searches, context.objective)
    if len(context.objective.probe_set.batches) > 1:
        even, odd = context.objective.halves()
        even_scalars, even_diagnostics = _run_searches(context, searches, even)
        odd_scalars, odd_diagnostics = _run_searches(context, searches, odd)
        scalars = _add_split_half_errors(scalars, even_scalars, odd_scalars)
        diagnostics[HVP_COUNT_KEY] += even_diagnostics[HVP_COUNT_KEY] + odd_diagnostics[HVP_COUNT_KEY]
    return StatisticResult(scalars | diagnostics)


def _run_searches(
    context: UpdateContext, searches: Mapping[str, Search], objective: Objective
) -> tuple[Scalars, Scalars]:
    """Run or resume the searches on one loss, and return (estimates, convergence diagnostics)."""
    hessian = HookedOperator(context.hessian(objective), context.before_hvp)

    def run(search: Search, state: ResumeState) -> Scalars:
        result = search(objective, hessian, state)
        return result.scalars | {HVP_COUNT_KEY: float(result.num_hvps)}

    scalars: Scalars = {}
    diagnostics = {HVP_COUNT_KEY: 0.0}
    for name, search in searches.items():
        checkpoint_key = _format_search_key(f"_{name}", context, objective)
        result = context.partial_result.get_or_compute(checkpoint_key, partial(run, search))
        for key, value in result.items():
            if key == HVP_COUNT_KEY:
                diagnostics[key] += value
            elif is_diagnostic(key):
                diagnostics[key] = value
            else:
                scalars[key] = value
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
    nodes_by_sample = [nodes for nodes, _ in density.samples]
    node_counts = [len(nodes) for nodes in nodes_by_sample]
    all_nodes = torch.cat(nodes_by_sample)
    span = float(all_nodes.max() - all_nodes.min()) or 1.0
    width = KERNEL_WIDTH * span / max(node_counts)

    # Leave room for the tails of the outermost kernels.
    low = float(all_nodes.min()) - 3 * width
    high = float(all_nodes.max()) + 3 * width
    grid = torch.linspace(low, high, GRID_POINTS, dtype=torch.float64)
    curve, error = density.smooth(grid, width=width)
    arrays = {"grid": grid, "density": curve}
    if len(density.samples) > 1:
        arrays["density_error"] = error

    mean = density.mean(lambda nodes: nodes)
    negative = density.mean(lambda nodes: (nodes < 0).double())
    scalars = {
        "spectrum/trace": mean.value * density.size,
        "spectrum/trace_error": mean.error * density.size,
        "spectrum/negative_share": negative.value,
        "spectrum/negative_share_error": negative.error,
        "spectrum/hessian_products": float(sum(node_counts)),
    }
    return StatisticResult(scalars, {f"spectrum/{name}": np.asarray(values) for name, values in arrays.items()})


# --- singular values --------------------------------------------------------------------------------------------------


def measure_singular_values(context: UpdateContext) -> StatisticResult:
    """Measure the singular values of the weight, gradient and update matrices.

    Scalars are averaged over the matrices with the same role across layers, or over the matrices that are stacked in
    one parameter.
    """
    vectors = {"weight": context.weights, "grad": context.snapshot.gradient, "update": context.weight_delta}
    scalars: dict[str, float] = {}
    arrays: dict[str, np.ndarray] = {}
    for vector_name, vector in vectors.items():
        for kind, names in by_kind(context.layout).items():
            summaries = []
            for name in names:
                sigma = _compute_singular_values(context, vector, name)
                if sigma is None:
                    continue
                arrays[f"spec/sv/{vector_name}/{name}"] = sigma.cpu().numpy()
                for matrix_sigma in sigma.view(-1, sigma.shape[-1]):  # one row per matrix of a stack
                    summaries.append(summarize(matrix_sigma).to_scalars())
            if not summaries:
                continue

            for statistic in summaries[0]:
                total = math.fsum(summary[statistic] for summary in summaries)
                scalars[f"spec/sv/{vector_name}/{statistic}/{kind}"] = total / len(summaries)
    return StatisticResult(scalars, arrays)


def _compute_singular_values(context: UpdateContext, vector: Tensor, name: str) -> Tensor | None:
    """Compute the singular values of one named parameter in a flat vector [D]; None if it is not a matrix.

    Some models stack several matrices in one parameter (a bank). For a bank, the result has one row for each of its K
    used matrices, [K, min(m, n)]. In such a model, the other 2D parameters are lookup tables and are skipped.
    """
    banks = context.model.banks
    tensor = context.layout.view(vector, name)
    if name in banks:
        is_used = torch.tensor(banks[name], device=tensor.device) != 0
        return singular_values(tensor.flatten(0, -3)[is_used])
    if not banks and tensor.dim() == 2:
        return singular_values(tensor)
    return None


# --- the table --------------------------------------------------------------------------------------------------------


NATS, DIMENSIONLESS = "nats/target", "1"
"""Weights are dimensionless, so gradients and curvature have the unit of the loss, nats per predicted token."""


@dataclass(frozen=True)
class Statistic:
    """A statistic that training records. Its setting in `DynamicsConfig` declares what it `Needs`.

    Attributes:
        measure: Computes the statistic for one update.
        units: Key prefix → unit, for units.json. The longest matching prefix applies.
        num_hvps: Number of HVPs, for progress messages; None if it is not known in advance.
    """

    measure: Callable[[UpdateContext], StatisticResult]
    units: Mapping[str, str]
    num_hvps: int | None = None


def _dimensionless(prefix: str, *names: str) -> dict[str, str]:
    return {prefix + name: DIMENSIONLESS for name in names}


STATISTICS = {
    "norms": Statistic(
        measure_norms,
        {"norm/": DIMENSIONLESS, "norm/grad": NATS, "cos/": DIMENSIONLESS, "ratio/": DIMENSIONLESS, "secant/": NATS}
        | _dimensionless("secant/", "stability_ratio", "a_star", "ascent"),
    ),
    "noise": Statistic(
        measure_noise,
        {
            "gns/": DIMENSIONLESS,
            "gns/b_simple": "targets",
            "gns/b_simple_sequences": "sequences",
            "gns/micro_batch_targets": "targets",
            "gns/trace": "nats^2/target",
            "gns/squared_gradient": "(nats/target)^2",
            "gns/alignment_deviation": "(nats/target)^2",
        },
    ),
    "line": Statistic(
        measure_line, {"line/": NATS} | _dimensionless("line/", "stability_ratio", "a_star", "ascent", "beyond_grid")
    ),
    "curvature": Statistic(
        measure_curvature,
        {"curv/": NATS} | _dimensionless("curv/", "stability_ratio", "grad_times_lr", "hessian_products"),
    ),
    "blocks": Statistic(
        measure_blocks,
        {"line/": NATS, "curv/": NATS} | _dimensionless("curv/", "cross_share", "within_hessian_products"),
    ),
    "sharpness": Statistic(
        measure_sharpness, {"extremes/": NATS, "extremes/asymmetry": DIMENSIONLESS, "sharpness/": DIMENSIONLESS}
    ),
    "spectrum": Statistic(
        measure_spectrum, {"spectrum/": DIMENSIONLESS, "spectrum/trace": NATS}, DENSITY_SAMPLES * DENSITY_STEPS
    ),
    "singular_values": Statistic(
        measure_singular_values,
        {"spec/sv/": DIMENSIONLESS, "spec/sv/grad/": NATS}
        | _dimensionless("spec/sv/grad/", "stable_rank", "effective_rank", "participation"),
    ),
}
"""The statistic of each `dynamics.*` setting that does not save a file, in the order of a row of scalars.jsonl."""
