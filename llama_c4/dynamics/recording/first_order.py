"""The statistics of an update that need no second derivative: from what was seen of it, to named numbers and arrays.

Letters: D parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import numpy as np
import torch
from torch import Tensor

from llama_c4.dynamics.estimators.alignment import cosine, ratio, summed, tensor_dots
from llama_c4.dynamics.estimators.gradient_noise import NoiseScale, anti_aligned, noise_scale
from llama_c4.dynamics.estimators.line_probe import Line, LineFit, probe_blocks, probe_line
from llama_c4.dynamics.estimators.secant import Secant
from llama_c4.dynamics.estimators.singular_values import singular_values, summarize
from llama_c4.dynamics.flat_params import by_kind, by_layer, dot, norm
from llama_c4.dynamics.recording.context import WHOLE, Found, Moment, blocks_of, key_of
from llama_c4.dynamics.recording.micro_batches import MicroBatchRows, ProbeMicroBatches
from llama_c4.dynamics.recording.second_order import curvature_of_blocks
from llama_c4.dynamics.recording.update_snapshot import Snapshot
from llama_c4.optim.weight_decay import decay_rates

# --- norms, cosines, ratios -------------------------------------------------------------------------------------------


def norms(moment: Moment) -> Found:
    """Of gradient, update and weights; with the update before, cosines to it and, in full-batch runs, the secant."""
    layout, seen, earlier = moment.layout, moment.seen, moment.earlier
    vectors = {"grad": seen.gradient, "update": moment.change, "weight": moment.weights}
    squares = {name: tensor_dots(layout, v, v) for name, v in vectors.items()}
    descent = tensor_dots(layout, seen.gradient, moment.change)
    numbers: dict[str, float] = {}
    for name, dots in squares.items():
        for block, total in summed(dots, blocks_of(layout)).items():
            numbers[key_of(f"norm/{name}", block)] = math.sqrt(total)
    for block, names in blocks_of(layout).items():
        gg, uu, ww, gu = (math.fsum(d[n] for n in names) for d in (*squares.values(), descent))
        numbers[key_of("ratio/update_over_weight", block)] = ratio(uu, ww)
        numbers[key_of("cos/update_descent", block)] = cosine(-gu, gg, uu)
    numbers |= _without_decay(moment)
    if earlier is not None:
        numbers |= _compared(moment, earlier, squares)
    arrays = {f"norm/{name}": np.sqrt(list(dots.values())) for name, dots in squares.items()}
    return Found(numbers, arrays)


def _without_decay(moment: Moment) -> dict[str, float]:
    """Of the part of the update that the loss has made."""
    rates = decay_rates(moment.optimizer, moment.objective.parameters)
    if rates is None:
        return {}
    driven = moment.change.clone()
    views = zip(moment.layout.views(driven), moment.layout.views(moment.weights), rates, strict=True)
    for part, weight, rate in views:
        part.add_(weight, alpha=rate)
    size, slope = dot(driven, driven), dot(driven, moment.seen.gradient)
    descent = cosine(-slope, size, dot(moment.seen.gradient, moment.seen.gradient))
    return {"norm/update_without_decay": math.sqrt(size), "cos/update_descent_without_decay": descent}


def _compared(moment: Moment, earlier: Snapshot, squares: dict[str, dict[str, float]]) -> dict[str, float]:
    """Cosines with the update before, and the secant along it."""
    assert earlier.change is not None
    layout, numbers = moment.layout, dict[str, float]()
    pairs = {
        "cos/grad_prevgrad": (moment.seen.gradient, earlier.gradient, squares["grad"]),
        "cos/update_prevupdate": (moment.change, earlier.change, squares["update"]),
    }
    for key, (now, before, own) in pairs.items():
        between, others = tensor_dots(layout, now, before), tensor_dots(layout, before, before)
        for block, names in blocks_of(layout).items():
            numbers[key_of(key, block)] = cosine(*(math.fsum(d[n] for n in names) for d in (between, own, others)))
    if moment.is_exact:
        numbers |= _secant_numbers(secant_of(moment.seen, earlier))
    return numbers


def secant_of(seen: Snapshot, earlier: Snapshot) -> Secant:
    """The secant along the update before, between two gradients of one loss."""
    assert earlier.change is not None
    return Secant(
        losses=(earlier.loss, seen.loss),
        slopes=(dot(earlier.gradient, earlier.change), dot(seen.gradient, earlier.change)),
        update_norm=norm(earlier.change),
        gradient_change=norm(seen.gradient - earlier.gradient),
    )


def _secant_numbers(secant: Secant) -> dict[str, float]:
    return {
        "secant/stability_ratio": secant.stability_ratio,
        "secant/a_star": secant.a_star,
        "secant/curvature": secant.curvature,
        "secant/directional_smoothness": secant.directional_smoothness,
        "secant/smoothness": secant.smoothness,
        "secant/third_derivative": secant.third_derivative,
        "secant/slope": secant.slopes[0],
        "secant/ascent": float(secant.is_ascent),
    }


# --- gradient noise ---------------------------------------------------------------------------------------------------


def noise(moment: Moment) -> Found:
    """Noise scale and anti-aligned share, from the micro-batches of the update or else those of the probe set."""
    found, gradient = moment.micro_batches, moment.seen.gradient
    if found is None:
        found, gradient = _probed_micro_batches(moment)
    if len(found) < 2:
        return Found()
    layout, numbers = moment.layout, dict[str, float]()
    places = {name: place for place, name in enumerate(layout.places)}
    means = tensor_dots(layout, gradient, gradient)
    for block, names in blocks_of(layout).items():
        own = found.squared_norms[:, [places[name] for name in names]].sum(axis=1)
        squared_mean = math.fsum(means[name] for name in names)
        scale = noise_scale(own, found.num_targets, squared_mean)
        if block == WHOLE:
            moment.noise.add(scale)
        numbers |= _scale_numbers(scale, block)
        if found is moment.micro_batches:  # G is the gradient that is sought, and no estimate of another
            key, square = key_of("gns/b_simple_of_set", block), squared_mean or math.nan
            numbers |= {key: scale.trace / square, f"{key}_error": scale.trace_error / square}
    numbers |= {
        "gns/b_simple_sequences": numbers["gns/b_simple"] / moment.context_length,
        "gns/b_simple_average": moment.noise.b_simple,
        "gns/b_simple_average_error": moment.noise.error,
        "gns/negative_share": moment.noise.negative_share,
        "gns/micro_batches": float(len(found)),
        "gns/micro_batch_targets": float(found.num_targets.mean()),
    }
    if moment.earlier is not None:
        against = anti_aligned(found.alignments.sum(axis=1), dot(gradient, moment.earlier.gradient))
        numbers |= {
            "gns/anti_aligned": against.share,
            "gns/anti_aligned_expected": against.expected,
            "gns/anti_aligned_zeros": against.zeros,
            "gns/alignment_deviation": against.deviation,
        }
    arrays = {
        "micro/targets": found.num_targets,
        "micro/loss": found.losses,
        "micro/squared_norm": found.squared_norms,
        "micro/alignment": found.alignments.sum(axis=1),
    }
    return Found(numbers, arrays)


def _scale_numbers(scale: NoiseScale, block: str) -> dict[str, float]:
    b_simple, trace = key_of("gns/b_simple", block), key_of("gns/trace", block)
    return {
        b_simple: scale.b_simple,
        f"{b_simple}_error": scale.b_simple_error,
        trace: scale.trace,
        f"{trace}_error": scale.trace_error,
        key_of("gns/squared_gradient", block): scale.squared_gradient,
    }


def _probed_micro_batches(moment: Moment) -> tuple[ProbeMicroBatches, Tensor]:
    """The batches of the probe set as micro-batches, and their mean gradient [D]."""
    objective, rows, total = moment.objective, MicroBatchRows(), moment.objective.zeros()
    earlier = None if moment.earlier is None else moment.layout.views(moment.earlier.gradient)
    for index, batch in enumerate(objective.probe_set.batches):
        with torch.enable_grad():
            loss = moment.model.loss_sum(batch.tokens, batch.targets)
            gradients = torch.autograd.grad(loss, objective.parameters)
        rows.add(index, gradients, loss, batch.num_targets, earlier)
        objective.add(total, gradients, over=objective.probe_set.num_targets)
    found = rows.table()
    assert found is not None
    return found, total


# --- line probes ------------------------------------------------------------------------------------------------------


def line(moment: Moment) -> Found:
    """The loss along the update at seven points, with a cubic and a quartic through them."""
    return along(probe_line(moment.objective, moment.change, moment.model.token_losses))


def along(measured: Line, block: str = WHOLE) -> Found:
    """What a line probe tells of the step of a block."""
    cubic = measured.fit(3)
    full_step = list(measured.points).index(1.0)
    numbers = {
        **_with_error(measured, "line/a_star", lambda fit: fit.a_star),
        **_with_error(measured, "line/slope", lambda fit: fit.slope),
        **_with_error(measured, "line/curvature", lambda fit: fit.curvature),
        **_with_error(measured, "line/stability_ratio", lambda fit: fit.stability_ratio),
        **_with_error(measured, "line/a_star_quartic", lambda fit: fit.a_star, degree=4),
        "line/residual": cubic.residual,
        "line/ascent": float(cubic.is_ascent),
        "line/beyond_grid": float(cubic.is_beyond_grid),
        "line/change": float(measured.changes[full_step]),
        "line/change_error": float(measured.errors[full_step]),
    }
    arrays = {"line/points": measured.points, "line/changes": measured.changes, "line/errors": measured.errors}
    return Found(
        {_of_block(key, block): value for key, value in numbers.items()},
        {key_of(key, block): values for key, values in arrays.items()},
    )


def _of_block(key: str, block: str) -> str:
    name = key.removesuffix("_error")
    return f"{key_of(name, block)}{key.removeprefix(name)}"


def _with_error(measured: Line, key: str, number: Callable[[LineFit], float], *, degree: int = 3) -> dict[str, float]:
    if len(measured.num_targets) < 2:
        return {key: number(measured.fit(degree))}
    found = measured.split_half(lambda part: number(part.fit(degree)))
    return {key: found.value, f"{key}_error": found.error}


def blocks(moment: Moment) -> Found:
    """What each layer's part of the update does alone, to the loss and in curvature, and how the parts interact."""
    found = probe_blocks(moment.objective, moment.change, moment.model.token_losses, by_layer(moment.layout))
    numbers = {"line/interaction": found.interaction, "line/interaction_error": found.errors["interaction"]}
    for block, change in found.blocks.items():
        numbers |= {f"line/change/{block}": change, f"line/change/{block}_error": found.errors[block]}
    return Found(numbers | curvature_of_blocks(moment))


# --- singular values --------------------------------------------------------------------------------------------------


def spectra(moment: Moment) -> Found:
    """Singular values of the matrices of weights, gradient and update; numbers are means over the layers of a kind, or
    over the matrices of a bank."""
    vectors = {"weight": moment.weights, "grad": moment.seen.gradient, "update": moment.change}
    numbers: dict[str, float] = {}
    arrays: dict[str, np.ndarray] = {}
    for what, vector in vectors.items():
        for kind, names in by_kind(moment.layout).items():
            values = {name: singular_values(found) for name in names for found in _matrices(moment, vector, name)}
            arrays |= {f"spec/sv/{what}/{name}": found.cpu().numpy() for name, found in values.items()}
            summaries = [
                summarize(own).numbers() for found in values.values() for own in found.view(-1, found.shape[-1])
            ]
            for name in summaries[0] if summaries else ():
                numbers[f"spec/sv/{what}/{name}/{kind}"] = math.fsum(s[name] for s in summaries) / len(summaries)
    return Found(numbers, arrays)


def _matrices(moment: Moment, vector: Tensor, name: str) -> Iterator[Tensor]:
    """A tensor of a vector [D] if it is a matrix, or those matrices of a bank that the model reads, [K, m, n].

    Where there are banks, other tensors of two axes are tables.
    """
    banks, tensor = moment.model.banks, moment.layout.view(vector, name)
    if name in banks:
        yield tensor.flatten(0, -3)[torch.tensor(banks[name], device=tensor.device) != 0]
    elif not banks and tensor.dim() == 2:
        yield tensor
