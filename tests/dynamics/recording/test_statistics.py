"""Recorded statistics, compared with the dense Hessian and gradient of a tiny Llama."""

import copy
import math
from collections.abc import Callable
from dataclasses import replace
from typing import get_args
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.config.schema import DYNAMICS_NEEDS, DynamicsName
from llama_c4.dynamics.flat_params import FlatLayout, by_layer
from llama_c4.dynamics.hvp import DoubleBackward, FiniteDifferences, Hessian
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording import statistics
from llama_c4.dynamics.recording.context import StatisticResult, UpdateContext
from llama_c4.dynamics.recording.progress import PartialResult
from llama_c4.dynamics.recording.statistics import (
    measure_blocks,
    measure_curvature,
    measure_line,
    measure_noise,
    measure_norms,
    measure_sharpness,
    measure_singular_values,
    measure_spectrum,
)
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.elementwise import Sign
from llama_c4.optim.optimizer import RuleOptimizer
from llama_c4.run.compose import compose_config
from llama_c4.runtime.stop_signals import Stopped
from tests.dynamics.cases import dense_hessian, ragged_set
from tests.dynamics.known_update import LR, build_context
from tests.tiers import slow_after_first_case
from tests.tiny_speedrun import tiny_speedrun


def cosine(a: Tensor, b: Tensor) -> float:
    return float(torch.nn.functional.cosine_similarity(a, b, dim=0))


def test_norms_and_cosines_with_and_without_decay() -> None:
    context = build_context()
    result, g, u = measure_norms(context).scalars, context.snapshot.gradient, context.weight_delta
    assert result["norm/grad"] == pytest.approx(float(g.norm()), rel=1e-12)
    assert result["ratio/update_over_weight"] == pytest.approx(float(u.norm() / context.weights.norm()), rel=1e-12)
    assert result["cos/update_descent"] == pytest.approx(cosine(u, -g), rel=1e-10) and cosine(u, -g) < 0.999
    assert result["cos/update_descent_without_decay"] == pytest.approx(1, rel=1e-12)
    assert result["norm/update_without_decay"] == pytest.approx(0.05 * float(g.norm()), rel=1e-12)
    assert result["cos/grad_prevgrad"] == pytest.approx(cosine(g, g.flip(0)), rel=1e-10)
    squares = [result[f"norm/update/{block}"] ** 2 for block in by_layer(context.layout)]
    assert math.fsum(squares) == pytest.approx(result["norm/update"] ** 2, rel=1e-12)
    assert result["secant/slope"] == pytest.approx(float(g.sum()), rel=1e-9, abs=1e-12)


@slow_after_first_case
@pytest.mark.parametrize(("products", "error"), [(DoubleBackward, 1e-9), (FiniteDifferences, 1e-5)])
def test_curvature_matches_dense_hessian(products: type[Hessian], error: float) -> None:
    context, hessian = replace(build_context(), hessian=products), dense_hessian()
    result, g, u = measure_curvature(context).scalars, context.snapshot.gradient, context.weight_delta
    quadratic_form = float(u @ hessian @ u)
    assert result["curv/update_quadratic"] == pytest.approx(quadratic_form, rel=error)
    assert result["curv/grad"] == pytest.approx(float(g @ hessian @ g / (g @ g)), rel=error)
    assert result["curv/stability_ratio"] == pytest.approx(quadratic_form / float(-2 * g @ u), rel=error)
    assert result["curv/predicted_change"] == pytest.approx(float(g @ u) + quadratic_form / 2, rel=error)
    assert result["curv/update_error"] > 0


def test_layer_interaction_matches_dense_hessian() -> None:
    context, hessian = build_context(), dense_hessian()
    result, u = measure_blocks(context).scalars, context.weight_delta
    parts = {name: context.layout.masked(u, names) for name, names in by_layer(context.layout).items()}
    within = {name: float(part @ hessian @ part) for name, part in parts.items()}
    for name, value in within.items():
        assert result[f"curv/within/{name}"] == pytest.approx(value, rel=1e-8, abs=1e-12)
    assert result["curv/cross_share"] == pytest.approx(1 - sum(within.values()) / float(u @ hessian @ u), rel=1e-8)
    single = sum(result[f"line/change/{name}"] for name in parts)
    assert single - result["line/interaction"] == pytest.approx(measure_line(context).scalars["line/change"], rel=1e-9)


def test_short_line_probe_matches_gradient_and_hessian() -> None:
    context, hessian = build_context(length=1e-3), dense_hessian()
    result, g, u = measure_line(context).scalars, context.snapshot.gradient, context.weight_delta
    assert result["line/slope"] == pytest.approx(float(g @ u), rel=1e-5)
    assert result["line/curvature"] == pytest.approx(float(u @ hessian @ u), rel=1e-2)


@slow_after_first_case
@pytest.mark.parametrize(("products", "noise"), [(DoubleBackward, 1e-12), (FiniteDifferences, 1e-4)])
def test_sharpness_matches_dense_hessian(products: type[Hessian], noise: float) -> None:
    context, hessian = replace(build_context(), hessian=products), dense_hessian()
    result, values = measure_sharpness(context).scalars, torch.linalg.eigvalsh(hessian)
    for end, exact in (("top_1", float(values[-1])), ("bottom_1", float(values[0]))):
        error, residual = abs(result[f"extremes/{end}"] - exact), result[f"extremes/{end}_residual"]
        assert error <= residual + noise * abs(exact) and residual < 0.02 * float(values[-1])
    assert result["sharpness/raw"] == pytest.approx(LR * float(values[-1]) / 2, rel=1e-3)
    # AdamW after two updates: P = (1 - β1²) (|g| + eps), and its threshold is 2 (1 + β1) / (1 - β1) / lr.
    scale = (0.19 * (context.snapshot.gradient.abs() + 1e-8)).rsqrt() * (context.snapshot.gradient != 0)
    largest = float(torch.linalg.eigvalsh(scale[:, None] * hessian * scale)[-1])
    assert result["sharpness/preconditioned"] == pytest.approx(largest, rel=1e-2)
    assert result["sharpness/relative"] == pytest.approx(largest * LR / 38, rel=1e-2)
    assert 0 <= result["extremes/asymmetry"] < noise and 0 <= result["sharpness/relative_asymmetry"] < noise


@pytest.mark.slow
def test_preconditioned_sharpness_with_per_group_momentum() -> None:
    context, hessian = build_context(), dense_hessian()
    context.optimizer.param_groups[0]["betas"] = (0.5, 0.98)
    momenta = {id(p): group["betas"][0] for group in context.optimizer.param_groups for p in group["params"]}
    decays = torch.cat([torch.full_like(p, 1 - momenta[id(p)] ** 2).flatten() for p in context.model.parameters()])
    gradient = context.snapshot.gradient
    scale = (decays * (gradient.abs() + 1e-8)).rsqrt() * (gradient != 0)
    largest = float(torch.linalg.eigvalsh(scale[:, None] * hessian * scale)[-1])
    assert measure_sharpness(context).scalars["sharpness/preconditioned"] == pytest.approx(largest, rel=1e-2)


def run_with_stops(statistic: Callable[[UpdateContext], StatisticResult], context: UpdateContext) -> StatisticResult:
    """Run a statistic that is stopped before every fourth Hessian-vector product and resumed from its saved state."""
    polls, stops = iter(range(10_000)), 0

    def stop() -> None:
        if next(polls) % 4 == 3:
            raise Stopped

    stopped = replace(context, before_hvp=stop, partial_result=PartialResult())
    while True:
        try:
            result = statistic(stopped)
            break
        except Stopped:
            stops += 1
            state = copy.deepcopy(stopped.partial_result.state_dict())
            stopped = replace(stopped, partial_result=PartialResult.from_state(state))
    assert stops > 5
    return result


@pytest.mark.slow
def test_norm_sharpness_uses_probe_set_gradient_and_resumes() -> None:
    """As in `analyse`, the gradient must belong to the same loss as the Hessian, not to the mini-batch."""
    context = build_context()
    parameters = context.model.parameters()
    signs = RuleOptimizer(parameters, Sign(), lr=LR, momentum=0.0, weight_decay=0.0, foreach=False)
    one_batch = Objective(context.model, ProbeSet("one", ragged_set().batches[:1]))
    uninterrupted = measure_sharpness(context := replace(context, optimizer=signs, objective=one_batch)).scalars
    noisy = replace(context.snapshot, gradient=2 * context.snapshot.gradient)
    result = run_with_stops(measure_sharpness, replace(context, snapshot=noisy)).scalars
    assert result == uninterrupted and "sharpness/norm" in result


@pytest.mark.slow
def test_spectrum_matches_dense_hessian_and_resumes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statistics, "DENSITY_STEPS", 10)
    uninterrupted, values = measure_spectrum(context := build_context()), torch.linalg.eigvalsh(dense_hessian())
    error = uninterrupted.scalars["spectrum/trace_error"]
    assert abs(uninterrupted.scalars["spectrum/trace"] - float(values.sum())) < 4 * error < abs(float(values.sum()))
    grid, density = uninterrupted.arrays["spectrum/grid"], uninterrupted.arrays["spectrum/density"]
    assert np.trapezoid(density, grid) == pytest.approx(1, abs=0.02)
    result = run_with_stops(measure_spectrum, context)
    assert result.scalars == uninterrupted.scalars and all(
        np.array_equal(result.arrays[k], uninterrupted.arrays[k]) for k in uninterrupted.arrays
    )


def test_probe_set_noise_matches_explicit_loops() -> None:
    context = build_context()
    result, total = measure_noise(context), context.snapshot.gradient
    terms = [(batch.num_targets, batch_gradient) for batch_gradient, batch in context.objective.batch_gradients()]
    trace = sum(w * float((batch_gradient - total).square().sum()) for w, batch_gradient in terms) / (len(terms) - 1)
    assert result.scalars["gns/trace"] == pytest.approx(trace, rel=1e-9)
    against = sum(float(batch_gradient @ total.flip(0)) < 0 for _, batch_gradient in terms) / len(terms)
    assert result.scalars["gns/anti_aligned"] == pytest.approx(against)
    assert result.arrays["micro/targets"].tolist() == [w for w, _ in terms]


@pytest.mark.slow
def test_every_error_key_extends_a_value_key() -> None:
    result = (
        measure_blocks(context := build_context()).scalars
        | measure_noise(context).scalars
        | measure_line(context).scalars
    )
    with_error = [key.removesuffix("_error") for key in result if "_error" in key]
    assert {
        "line/change/layers.0",
        "curv/within/layers.0",
        "gns/b_simple/layers.0",
        "gns/trace",
        "line/a_star_quartic",
    } <= {*with_error}
    assert {*with_error} <= result.keys()


def test_singular_values_are_averaged_over_layers() -> None:
    context = build_context()
    result = measure_singular_values(context)
    query = context.layout.view(context.weights, "layers.0.attention.wq.weight")
    largest = float(torch.linalg.matrix_norm(query, ord=2))
    assert result.scalars["spec/sv/weight/largest/attention.wq.weight"] == pytest.approx(largest, rel=1e-12)
    assert result.arrays["spec/sv/weight/layers.0.attention.wq.weight"][0] == pytest.approx(largest, rel=1e-12)


def test_bank_singular_values_cover_only_used_matrices() -> None:
    context, model = build_context(), tiny_speedrun()
    random = torch.randn(sum(p.numel() for p in model.parameters()), dtype=torch.float64)
    snapshot = replace(context.snapshot, weights=random, gradient=random, change=random)
    result = measure_singular_values(
        replace(context, model=model, objective=Objective(model, ragged_set()), snapshot=snapshot)
    )
    kinds = {key.rpartition("/")[2] for key in result.scalars}
    assert kinds == {"qk_bank", "vo_bank", "mlp_bank"}
    whole = result.arrays["spec/sv/weight/mlp_bank"]
    matrices = FlatLayout.from_model(model).view(random, "mlp_bank")
    used = [matrices[layer, half] for layer in range(12) if layer != 7 for half in range(2)]
    largest = [float(torch.linalg.matrix_norm(matrix, ord=2)) for matrix in used]
    assert whole[:, 0] == pytest.approx(largest, rel=1e-12)
    assert result.scalars["spec/sv/weight/largest/mlp_bank"] == pytest.approx(sum(largest) / 22, rel=1e-12)


@pytest.mark.slow
def test_a_step_of_pure_decay_has_no_rest_although_bank_matrices_are_frozen() -> None:
    model, context = tiny_speedrun(), build_context()
    config = compose_config(["optim=muon", "optim.weight_decay=0.5"]).optim
    optimizer, objective = build_optimizer(config, model, kernel="plain"), Objective(model, ragged_set())
    for p in model.parameters():
        p.data.fill_(1.0)
        p.grad = torch.zeros_like(p)
    weights = objective.weights()
    optimizer.step()
    change = objective.weights() - weights
    assert set(objective.layout.view(change, "mlp_bank").sign().unique().tolist()) == {-1, 0}
    snapshot = replace(context.snapshot, weights=weights, gradient=weights, change=change)
    context = replace(context, model=model, objective=objective, optimizer=optimizer, snapshot=snapshot, previous=None)
    assert measure_norms(context).scalars["norm/update_without_decay"] == pytest.approx(0, abs=1e-12)


def test_every_measurement_setting_is_a_statistic_or_saves_a_file() -> None:
    assert set(DYNAMICS_NEEDS) == set(get_args(DynamicsName))
    assert set(statistics.STATISTICS) == {name for name, needs in DYNAMICS_NEEDS.items() if not needs.file}


def test_memory_estimates_cover_the_lanczos_bases() -> None:
    copies = {
        name: needs.model_copies - DYNAMICS_NEEDS["curvature"].model_copies for name, needs in DYNAMICS_NEEDS.items()
    }
    assert (copies["sharpness"], copies["spectrum"]) == (statistics.MAX_PRODUCTS + 1, statistics.DENSITY_STEPS + 1)


@pytest.mark.parametrize("name", [name for name in statistics.STATISTICS if not DYNAMICS_NEEDS[name].probe_set])
def test_statistic_without_the_probe_set_never_runs_the_model_and_has_units(name: str) -> None:
    context, statistic = build_context(), statistics.STATISTICS[name]
    with patch.object(type(context.model), "loss_sum", side_effect=AssertionError):
        keys = statistic.measure(context).scalars
    assert keys and [key for key in keys if not key.startswith(tuple(statistic.units))] == []
