"""Every number of a measured update against the dense Hessian and gradient of a tiny Llama."""

from __future__ import annotations

import copy
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import Tensor

from llama_c4.dynamics.estimators.gradient_noise import NoiseAverage
from llama_c4.dynamics.finite_differences import FiniteDifferences
from llama_c4.dynamics.flat_params import FlatLayout, by_layer
from llama_c4.dynamics.hvp import DoubleBackward
from llama_c4.dynamics.hvp_backends import Hessian
from llama_c4.dynamics.objective import Objective, ProbeSet
from llama_c4.dynamics.recording import second_order
from llama_c4.dynamics.recording.context import Found, Moment, Statistic
from llama_c4.dynamics.recording.first_order import blocks, line, noise, norms, spectra
from llama_c4.dynamics.recording.partial_result import PartialResult
from llama_c4.dynamics.recording.second_order import curvature, sharpness, spectrum
from llama_c4.dynamics.recording.update_snapshot import Snapshot
from llama_c4.optim.build import build_optimizer
from llama_c4.optim.sgd import Descent
from llama_c4.runtime.stop_signals import Stopped
from tests.dynamics.cases import dense_hessian, ragged_set, trained_llama
from tests.tiny_speedrun import tiny_speedrun
from tests.tiny_training import adamw

LR = 0.05


def moment(*, length: float = 0.05) -> Moment:
    """An update of AdamW-like form at known weights: the probe set is the training set, and u = -length · g + decay."""
    model = trained_llama()
    objective = Objective(model, ragged_set())
    optimizer = build_optimizer(adamw(lr=LR, weight_decay=0.1), model, kernel="plain")
    gradient, weights = objective.gradient(), objective.weights()
    for p, g in zip(model.parameters(), objective.layout.views(gradient), strict=True):
        optimizer.state[p] = {"step": torch.tensor(2.0), "exp_avg": g.clone(), "exp_avg_sq": (1 - 0.98**2) * g.square()}
    decay = torch.cat([0.1 * LR * p.detach().flatten() * (p.dim() > 1) for p in model.parameters()])
    earlier = Snapshot(4, 0, LR, 3.0, gradient.flip(0), None, torch.ones_like(gradient))
    seen = Snapshot(5, 16, LR, objective.loss(), gradient, weights, -length * gradient - decay)
    return Moment(
        seen=seen, earlier=earlier, micro_batches=None, is_exact=True, model=model, objective=objective,
        optimizer=optimizer, noise=NoiseAverage(0.9), context_length=4, before_product=lambda: None,
    )  # fmt: skip


def cosine(a: Tensor, b: Tensor) -> float:
    return float(torch.nn.functional.cosine_similarity(a, b, dim=0))


def test_norms_and_cosines_with_and_without_decay() -> None:
    given = moment()
    found, g, u = norms(given).numbers, given.seen.gradient, given.change
    assert found["norm/grad"] == pytest.approx(float(g.norm()), rel=1e-12)
    assert found["ratio/update_over_weight"] == pytest.approx(float(u.norm() / given.weights.norm()), rel=1e-12)
    assert found["cos/update_descent"] == pytest.approx(cosine(u, -g), rel=1e-10) and cosine(u, -g) < 0.999
    assert found["cos/update_descent_without_decay"] == pytest.approx(1, rel=1e-12)
    assert found["norm/update_without_decay"] == pytest.approx(0.05 * float(g.norm()), rel=1e-12)
    assert found["cos/grad_prevgrad"] == pytest.approx(cosine(g, g.flip(0)), rel=1e-10)
    squares = [found[f"norm/update/{block}"] ** 2 for block in by_layer(given.layout)]
    assert math.fsum(squares) == pytest.approx(found["norm/update"] ** 2, rel=1e-12)
    assert found["secant/slope"] == pytest.approx(float(g.sum()), rel=1e-9, abs=1e-12)


@pytest.mark.parametrize(("products", "error"), [(DoubleBackward, 1e-9), (FiniteDifferences, 1e-5)])
def test_curvature_is_that_of_the_dense_hessian(products: type[Hessian], error: float) -> None:
    given, hessian = replace(moment(), hessian=products), dense_hessian()
    found, g, u = curvature(given).numbers, given.seen.gradient, given.change
    bent = float(u @ hessian @ u)
    assert found["curv/update_quadratic"] == pytest.approx(bent, rel=error)
    assert found["curv/grad"] == pytest.approx(float(g @ hessian @ g / (g @ g)), rel=error)
    assert found["curv/stability_ratio"] == pytest.approx(bent / float(-2 * g @ u), rel=error)
    assert found["curv/predicted_change"] == pytest.approx(float(g @ u) + bent / 2, rel=error)
    assert found["curv/update_error"] > 0


def test_layers_interact_as_in_the_dense_hessian() -> None:
    given, hessian = moment(), dense_hessian()
    found, u = blocks(given).numbers, given.change
    parts = {name: given.layout.masked(u, names) for name, names in by_layer(given.layout).items()}
    within = {name: float(part @ hessian @ part) for name, part in parts.items()}
    for name, value in within.items():
        assert found[f"curv/within/{name}"] == pytest.approx(value, rel=1e-8, abs=1e-12)
    assert found["curv/cross_share"] == pytest.approx(1 - sum(within.values()) / float(u @ hessian @ u), rel=1e-8)
    single = sum(found[f"line/change/{name}"] for name in parts)
    assert single - found["line/interaction"] == pytest.approx(line(given).numbers["line/change"], rel=1e-9)


def test_a_short_line_agrees_with_gradient_and_hessian() -> None:
    given, hessian = moment(length=1e-3), dense_hessian()
    found, g, u = line(given).numbers, given.seen.gradient, given.change
    assert found["line/slope"] == pytest.approx(float(g @ u), rel=1e-5)
    assert found["line/curvature"] == pytest.approx(float(u @ hessian @ u), rel=1e-2)


@pytest.mark.parametrize(("products", "noise"), [(DoubleBackward, 1e-12), (FiniteDifferences, 1e-4)])
def test_sharpness_is_that_of_the_dense_hessian(products: type[Hessian], noise: float) -> None:
    given, hessian = replace(moment(), hessian=products), dense_hessian()
    found, values = sharpness(given).numbers, torch.linalg.eigvalsh(hessian)
    for end, exact in (("top_1", float(values[-1])), ("bottom_1", float(values[0]))):
        error, residual = abs(found[f"extremes/{end}"] - exact), found[f"extremes/{end}_residual"]
        assert error <= residual + noise * abs(exact) and residual < 0.02 * float(values[-1])
    assert found["sharpness/raw"] == pytest.approx(LR * float(values[-1]) / 2, rel=1e-3)
    # AdamW after two updates: P = (1 - β1²) (|g| + eps), and its threshold is 2 (1 + β1) / (1 - β1) / lr.
    scale = (0.19 * (given.seen.gradient.abs() + 1e-8)).rsqrt() * (given.seen.gradient != 0)
    largest = float(torch.linalg.eigvalsh(scale[:, None] * hessian * scale)[-1])
    assert found["sharpness/preconditioned"] == pytest.approx(largest, rel=1e-2)
    assert found["sharpness/relative"] == pytest.approx(largest * LR / 38, rel=1e-2)
    assert 0 <= found["extremes/asymmetry"] < noise and 0 <= found["sharpness/relative_asymmetry"] < noise


def test_groups_of_their_own_rates_share_no_threshold_and_still_have_a_sharpness() -> None:
    given, hessian = moment(), dense_hessian()
    given.optimizer.param_groups[0]["betas"] = (0.5, 0.98)
    momenta = {id(p): group["betas"][0] for group in given.optimizer.param_groups for p in group["params"]}
    decays = torch.cat([torch.full_like(p, 1 - momenta[id(p)] ** 2).flatten() for p in given.model.parameters()])
    gradient = given.seen.gradient
    scale = (decays * (gradient.abs() + 1e-8)).rsqrt() * (gradient != 0)
    largest = float(torch.linalg.eigvalsh(scale[:, None] * hessian * scale)[-1])
    assert sharpness(given).numbers["sharpness/preconditioned"] == pytest.approx(largest, rel=1e-2)


def after_stops(statistic: Statistic, given: Moment) -> Found:
    """What it finds where every fourth question whether to stop is answered with yes."""
    polls, stops = iter(range(10_000)), 0

    def stop() -> None:
        if next(polls) % 4 == 3:
            raise Stopped

    stopped = replace(given, before_product=stop, unfinished=PartialResult())
    while True:
        try:
            found = statistic(stopped)
            break
        except Stopped:
            stops += 1
            state = copy.deepcopy(stopped.unfinished.state_dict())
            stopped = replace(stopped, unfinished=PartialResult.from_state(state))
    assert stops > 5
    return found


def test_sharpness_under_a_norm_takes_the_gradient_of_the_probe_set_and_survives_stops() -> None:
    """As `analyse` does; that of a mini-batch says nothing about the loss whose Hessian it is."""
    given = moment()
    parameters = given.model.parameters()
    signs = Descent(parameters, form="sign", lr=LR, momentum=0.0, weight_decay=0.0, foreach=False)
    one = Objective(given.model, ProbeSet("one", ragged_set().batches[:1]))
    whole = sharpness(given := replace(given, optimizer=signs, objective=one)).numbers
    noisy = replace(given.seen, gradient=2 * given.seen.gradient)
    found = after_stops(sharpness, replace(given, seen=noisy)).numbers
    assert found == whole and "sharpness/norm" in found


def test_the_spectrum_is_that_of_the_dense_hessian_and_survives_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(second_order, "DENSITY_STEPS", 10)
    whole, values = spectrum(given := moment()), torch.linalg.eigvalsh(dense_hessian())
    error = whole.numbers["spectrum/trace_error"]
    assert abs(whole.numbers["spectrum/trace"] - float(values.sum())) < 4 * error < abs(float(values.sum()))
    grid, density = whole.arrays["spectrum/grid"], whole.arrays["spectrum/density"]
    assert np.trapezoid(density, grid) == pytest.approx(1, abs=0.02)
    found = after_stops(spectrum, given)
    assert found.numbers == whole.numbers and all(
        np.array_equal(found.arrays[k], whole.arrays[k]) for k in whole.arrays
    )


def test_noise_of_the_probe_set_against_plain_loops() -> None:
    given = moment()
    found, total = noise(given), given.seen.gradient
    terms = [(batch.num_targets, own) for own, batch in given.objective.batch_gradients()]
    trace = sum(w * float((own - total).square().sum()) for w, own in terms) / (len(terms) - 1)
    assert found.numbers["gns/trace"] == pytest.approx(trace, rel=1e-9)
    against = sum(float(own @ total.flip(0)) < 0 for _, own in terms) / len(terms)
    assert found.numbers["gns/anti_aligned"] == pytest.approx(against)
    assert found.arrays["micro/targets"].tolist() == [w for w, _ in terms]


def test_an_error_stands_beside_its_number_also_where_that_is_of_a_block() -> None:
    found = blocks(given := moment()).numbers | noise(given).numbers | line(given).numbers
    with_error = [key.removesuffix("_error") for key in found if "_error" in key]
    assert {
        "line/change/layers.0",
        "curv/within/layers.0",
        "gns/b_simple/layers.0",
        "gns/trace",
        "line/a_star_quartic",
    } <= {*with_error}
    assert {*with_error} <= found.keys()


def test_singular_values_of_a_kind_are_means_over_its_layers() -> None:
    given = moment()
    found = spectra(given)
    query = given.layout.view(given.weights, "layers.0.attention.wq.weight")
    largest = float(torch.linalg.matrix_norm(query, ord=2))
    assert found.numbers["spec/sv/weight/largest/attention.wq.weight"] == pytest.approx(largest, rel=1e-12)
    assert found.arrays["spec/sv/weight/layers.0.attention.wq.weight"][0] == pytest.approx(largest, rel=1e-12)


def test_a_bank_has_the_singular_values_of_the_matrices_that_are_read() -> None:
    given, model = moment(), tiny_speedrun()
    random = torch.randn(sum(p.numel() for p in model.parameters()), dtype=torch.float64)
    seen = replace(given.seen, weights=random, gradient=random, change=random)
    found = spectra(replace(given, model=model, objective=Objective(model, ragged_set()), seen=seen))
    kinds = {key.rpartition("/")[2] for key in found.numbers}
    assert kinds == {"qk_bank", "vo_bank", "mlp_bank"}
    whole = found.arrays["spec/sv/weight/mlp_bank"]
    matrices = FlatLayout.of_model(model).view(random, "mlp_bank")
    read = [matrices[place, half] for place in range(12) if place != 7 for half in range(2)]
    largest = [float(torch.linalg.matrix_norm(matrix, ord=2)) for matrix in read]
    assert whole[:, 0] == pytest.approx(largest, rel=1e-12)
    assert found.numbers["spec/sv/weight/largest/mlp_bank"] == pytest.approx(sum(largest) / 22, rel=1e-12)
