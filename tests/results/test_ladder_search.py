"""The search across model sizes: worked values, synthetic losses, and a replay of published grids."""

import csv
import math
import random
from functools import partial
from itertools import combinations, pairwise, product
from statistics import fmean

import numpy as np
import pytest

import llama_c4
from llama_c4.config.errors import ConfigError, DivergedError, TrainingError
from llama_c4.results.ladder_search import MAX_ROUNDS, Axis, Candidate, SizeSearch, search_ladder

SIZES = [10**6, 3 * 10**6, 10**7]
LR = Axis("optim.lr", 0.004)


def bowl(parameters, settings):
    """A loss with the best rate 0.004 (N / 1e6)^-0.4, which diverges above three times that rate."""
    distance = math.log(settings["optim.lr"] / (0.004 * (parameters / 1e6) ** -0.4))
    return math.nan if distance > math.log(3) else 3 + 0.03 * distance**2


def list_rates(runs):
    return [run.settings["optim.lr"] for run in runs]


@pytest.mark.parametrize(("size", "center", "rate"), [(48_507_392, 0.003376, 0.00396), (91_605_120, 0.002618, 0.0028)])
def test_worked_example_with_a_cliff(size, center, rate):
    losses = {0.0028: 3.5844, 0.00396: 3.5628, 0.0056: 3.5587, 0.00792: 3.899, 0.0112: 4.3}
    result = llama_c4.search_ladder(
        lambda _, settings: losses[settings["optim.lr"]], [20_403_520, size], {"optim.lr": 0.0056}, confirm=False
    )
    small, large = result.sizes
    assert small.optimum["optim.lr"] == pytest.approx(0.00477, abs=5e-6)
    assert small.recommended == {"optim.lr": 0.0056}
    assert small.tuning_error == pytest.approx(0.004164)
    assert large.predicted["optim.lr"] == pytest.approx(center, abs=1e-6)
    assert large.tuning_error == pytest.approx(0.008)  # both neighbors are missing
    assert (result.settings, result.status) == ({"optim.lr": rate}, "not confirmed")
    assert result.cost == pytest.approx(1 + 5 * (20_403_520 / size) ** 2)


def search_rate_and_decay(compute_loss, **rules):
    """Search a loss that takes both settings in octaves from their starts."""
    axes = [LR, Axis("optim.weight_decay", 0.1)]
    starts = {axis.key: axis.start for axis in axes}
    search = SizeSearch(axes=axes, parameters=1, predicted=starts, max_rounds=20, **rules)
    losses = {}
    while (progress := search.advance(losses)).result is None:
        for run in progress.runs:
            losses[run] = compute_loss(*(math.log2(value / starts[key]) for key, value in run.values))
    return progress.result


def test_joint_moves_follow_a_ridge_on_which_single_moves_stop():
    def ridge(rate, decay):
        return 3 + 0.03 * (rate - decay) ** 2 + 0.002 * (rate + decay - 4) ** 2

    assert search_rate_and_decay(ridge, interactions=False).recommended["optim.lr"] < 0.008
    result = search_rate_and_decay(ridge, interactions=True)
    assert result.recommended == {"optim.lr": 0.016, "optim.weight_decay": 0.4}
    bracket_error = 0.04 * math.sqrt(2) * 2 * 0.032
    assert result.tuning_error == pytest.approx(math.hypot(bracket_error, 0.006))


@pytest.mark.parametrize(("rate_sign", "decay_sign"), list(product((-1, 1), repeat=2)))
def test_joint_moves_find_a_ridge_in_any_direction(rate_sign, decay_sign):
    def ridge(rate, decay):
        if (rate, decay) == (rate_sign, decay_sign):
            return 2.99
        return 3 + 0.02 * (rate**2 + decay**2) - 0.001 * (rate + decay)  # both upper neighbors are better

    best = {"optim.lr": 0.004 * 2**rate_sign, "optim.weight_decay": 0.1 * 2**decay_sign}
    assert search_rate_and_decay(ridge, interactions=True).best.settings == best
    stored = search_rate_and_decay(ridge, interactions=True, has_single_diagonals=True)
    assert (stored.best.settings == best) == (rate_sign == decay_sign == 1)


@pytest.mark.parametrize(("gain", "is_tie"), [(0.0009, True), (0.0011, False)])
def test_tiny_gains_do_not_lead_to_a_bound(gain, is_tie):
    def slope(rate, decay):
        return 3 + 0.03 * rate**2 + gain * decay

    assert search_rate_and_decay(slope, interactions=False).unbracketed
    result = search_rate_and_decay(slope, interactions=True)
    assert (not result.unbracketed) == is_tie
    assert (result.best.settings["optim.weight_decay"] == 0.1) == is_tie


def test_recommended_settings_are_the_rounded_vertex_and_need_no_run():
    losses = {0.002: 3.024, 0.004: 3.0, 0.008: 3.004}
    result = search_ladder(lambda _, settings: losses[settings["optim.lr"]], [100], {"optim.lr": 0.004})
    assert result.settings == {"optim.lr": 0.004}
    assert result.recommended == {"optim.lr": 0.00566}
    assert result.sizes[0].tuning_error == pytest.approx(0.00112)


def cliff(parameters, settings):
    return math.nan if settings["optim.lr"] > 0.005 else 3 - settings["optim.lr"]


def test_halved_step_carries_over_to_larger_sizes():
    result = search_ladder(cliff, [100, 200], {"optim.lr": 0.004}, slopes={"optim.lr": 0})
    assert list_rates(result.sizes[1].losses) == [0.004, 0.00283, 0.00566]


def test_search_that_cannot_afford_the_finer_step_keeps_its_bracket():
    result = search_ladder(cliff, [100], {"optim.lr": 0.004}, budget=4)
    assert result.status == "confirmed"
    assert result.sizes[0].is_over_budget


def test_vertex_between_uneven_neighbors_matches_polyfit():
    axis = Axis("batch", 3)
    assert (axis.step(3, -1), axis.step(3, 1)) == (2, 6)
    c, b, _ = np.polyfit(np.log([2, 3, 6]), [0.02, 0, 0.05], 2)
    assert axis.find_vertex(3, 0.02, 0.05) == pytest.approx(math.exp(-b / (2 * c)))


@pytest.mark.parametrize("start", [0.004 / 8, 0.004, 0.004 * 8, 0.004 * 16])
def test_distant_start_finds_the_optimum(start):
    result = search_ladder(bowl, SIZES, {"optim.lr": start})
    assert result.status == "confirmed" and bowl(SIZES[-1], result.settings) < 3.001
    assert result.sizes[-1].optimum["optim.lr"] == pytest.approx(0.004 * 10**-0.4)


def test_betas_and_batch_sizes_stay_valid_and_in_the_lattice():
    def objective(parameters, settings):
        distances = math.log((1 - settings["optim.beta2"]) / 0.004), math.log(settings["batch_tokens"] / 1500)
        return bowl(parameters, settings) + 0.02 * math.hypot(*distances) ** 2

    axes = [LR, Axis("optim.beta2", 0.95, (0.9, 0.9999)), Axis("batch_tokens", 768, (None, 8192), multiple=256)]
    start = {axis.key: axis.start for axis in axes}
    bounds = {axis.key: axis.bounds for axis in axes}
    result = search_ladder(objective, SIZES[:2], start, bounds=bounds, multiples={"batch_tokens": 256})
    losses = result.sizes[0].losses | result.sizes[1].losses
    assert result.status == "confirmed"
    assert all(run.settings[axis.key] in axis.values for run in losses for axis in axes)
    assert result.sizes[-1].optimum["optim.beta2"] == pytest.approx(0.996, abs=1e-4)
    assert result.sizes[-1].optimum["batch_tokens"] == pytest.approx(1500)
    assert axes[1].values[0] >= 0.9 and axes[1].values[-1] <= 0.9999
    assert axes[2].values == [256, 512, 768, 1024, 1536, 2048, 3072, 4352, 6144]
    # A round trains the center's neighbors. Only the first round of a size also trains the center.
    num_neighbors = 2 * len(axes)
    mean_runs_per_size = result.cost / (1 + (SIZES[0] / SIZES[1]) ** 2)
    assert 1 + num_neighbors <= mean_runs_per_size <= 1 + num_neighbors * MAX_ROUNDS


def test_next_runs_do_not_depend_on_the_order_of_finishing_or_on_other_runs():
    (expected,) = search_ladder(bowl, SIZES[:1], {"optim.lr": 0.0005}).sizes
    axis, rng = Axis("optim.lr", 0.0005), random.Random(0)
    search = SizeSearch(axes=[axis], parameters=SIZES[0], predicted=expected.predicted, max_rounds=MAX_ROUNDS)
    losses = {}
    while runs := [run for run in search.advance(losses).runs if run not in losses]:
        run = rng.choice(runs)
        losses[run] = expected.losses[run]
    assert search.advance(losses).result == expected and losses.keys() == expected.losses.keys()
    others = {Candidate(size, (("optim.lr", lr),)): 0.0 for size in SIZES for lr in axis.values}
    assert search.advance(others | losses).result == expected


@pytest.mark.parametrize(
    ("key", "slopes", "slope"),
    [("optim.lr", {}, -0.4), ("optim.lr", {"optim.lr": -0.2}, -0.2), ("batch_size", {}, 0.5), ("weight_decay", {}, 0)],
)
def test_prior_slope_moves_the_second_center(key, slopes, slope):
    result = search_ladder(lambda *_: 3.0, [100, 1000], {key: 0.5}, slopes=slopes)
    assert result.sizes[1].predicted[key] == pytest.approx(0.5 * 10**slope)


def test_optimum_beyond_a_bound_is_not_bracketed(caplog):
    result = search_ladder(bowl, SIZES, {"optim.lr": 0.008}, bounds={"optim.lr": (0.004, None)})
    assert (result.status, result.settings) == ("not bracketed", {"optim.lr": 0.004})
    assert "bound" in result.sizes[-1].unbracketed["optim.lr"] and "not bracketed" in caplog.text


@pytest.mark.parametrize(("budget", "rounds", "cost"), [(4.6, 12, 4.5), (math.inf, 1, 4.5), (5, 12, 5)])
def test_limits_bound_the_cost_and_still_reach_the_largest_size(budget, rounds, cost, monkeypatch):
    monkeypatch.setattr("llama_c4.results.ladder_search.MAX_ROUNDS", rounds)
    result = search_ladder(bowl, SIZES[::2], {"optim.lr": 1e-4}, tokens=[5, 1], budget=budget)
    assert (result.status, result.cost, len(result.sizes)) == ("not bracketed", cost, 2)


def test_run_without_a_final_loss_is_not_repeated_and_brackets_nothing():
    result = search_ladder(lambda n, s: None if s["optim.lr"] > 0.004 else bowl(n, s), SIZES[:1], {"optim.lr": 0.004})
    assert result.status == "not bracketed" and list_rates(result.sizes[0].losses) == [0.004, 0.002, 0.008]


def test_diverged_prediction_is_repeated_at_a_lower_rate():
    def objective(parameters, settings):
        if settings["optim.lr"] > 0.001:
            raise DivergedError("diverged")
        return 3.0

    result = search_ladder(objective, SIZES[:1], {"optim.lr": 0.004}, confirm=False)
    assert list_rates(result.sizes[0].losses) == [0.004, 0.002, 0.001] and result.settings == {"optim.lr": 0.001}


def test_search_stops_at_a_size_without_a_finite_loss():
    result = search_ladder(lambda *_: math.inf, SIZES, {"optim.lr": 0.004})
    assert (result.status, len(result.sizes)) == ("failed", 1)
    with pytest.raises(TrainingError, match="1,000,000"):
        result.settings  # noqa: B018


def test_near_ties_are_ranked_and_exclude_the_best_run():
    losses = {0.002: 3.009, 0.004: 3.0, 0.008: 3.004}
    (size,) = search_ladder(lambda _, settings: losses[settings["optim.lr"]], [100], {"optim.lr": 0.004}).sizes
    assert list_rates(size.list_near_ties()) == [0.008] and list_rates(size.list_near_ties(0.01)) == [0.008, 0.002]


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        *(({"start": {"optim.lr": value}}, "optim.lr=") for value in (0, -1.0, math.nan, "3e-3", True, None)),
        ({"start": {"optim.beta2": 1.0}}, "optim.beta2="),
        ({"start": {}}, "settings"),
        *(({"parameters": sizes}, "parameters=") for sizes in ([], [2, 1], [1, 1], ["20m"])),
        *(({"bounds": {"optim.lr": bounds}}, "bounds") for bounds in ((0.01, 0.1), (0, 1), (None, math.inf))),
        ({"bounds": {"lr": (0.001, 0.1)}}, "lr:"),
        ({"multiples": {"optim.lr": 2}}, "multiple"),
        ({"tokens": [1]}, "tokens="),
        ({"budget": 3}, "budget=3"),
    ],
)
def test_invalid_arguments_are_rejected_before_any_run(arguments, named):
    with pytest.raises(ConfigError, match=named):
        search_ladder(pytest.fail, **{"parameters": SIZES, "start": {"optim.lr": 0.004}} | arguments)


# --- back-test on published grids -------------------------------------------------------------------------------------

STARTS = [0.0005, 0.001, 0.002, 0.004, 0.008]


def read_rows(shared, name):
    with (shared / "data" / "losses" / name).open() as file:
        return list(csv.DictReader(file))


def look_up(grids, parameters, settings):
    """Answer a proposal with the nearest measured cell."""
    grid = grids[parameters]
    return grid[min(grid, key=lambda cell: math.dist(map(math.log, cell), map(math.log, settings.values())))]


def score(ladders, starts, confirm, tolerance=0.005, attribute="recommended"):
    """Return the share of searches that end near the largest size's best loss, and their mean cost."""
    hits, costs = [], []
    for grids, start in product(ladders, starts):
        result = search_ladder(partial(look_up, grids), sorted(grids), start, confirm)
        settings = getattr(result, attribute)
        hits.append(look_up(grids, max(grids), settings) <= min(grids[max(grids)].values()) + tolerance)
        costs.append(result.cost)
    print(f"{len(ladders)} ladders, {confirm=}: {fmean(hits):.1%} within {tolerance}, at cost {fmean(costs):.2f}")
    return fmean(hits), fmean(costs)


def list_ladders(families):
    """List every three sizes of a family that are 1.55 to 4 times apart."""
    return [
        {size: grids[size] for size in sizes}
        for grids in families
        for sizes in combinations(sorted(grids), 3)
        if all(1.55 <= b / a <= 4 for a, b in pairwise(sizes))
    ]


def read_step_law(shared, *, with_batch):
    """Group the grids of Step Law (Li et al. 2025) by tokens per parameter and, unless it is searched, batch size."""
    families = {}
    for row in read_rows(shared, "steplaw_dense.csv"):
        size, batch, lr = int(row["parameters"]), int(row["recipe"].removeprefix("batch=")), float(row["lr"])
        family = families.setdefault((round(int(row["tokens"]) / size), with_batch or batch), {})
        family.setdefault(size, {})[(lr, batch) if with_batch else (lr,)] = float(row["loss"])
    return list_ladders(families.values())


@pytest.mark.slow
@pytest.mark.parametrize(("confirm", "min_share", "max_cost"), [(True, 0.95, 4.5), (False, 0.9, 2.1)])
def test_back_test_of_the_rate_on_step_law(shared, confirm, min_share, max_cost):
    share, cost = score(read_step_law(shared, with_batch=False), [{"lr": lr} for lr in STARTS], confirm)
    assert share >= min_share and cost <= max_cost


@pytest.mark.slow
def test_back_test_of_rate_and_batch_size_on_step_law(shared):
    starts = [{"lr": lr, "batch": batch} for lr in STARTS for batch in (64, 256, 1024)]
    # A third of the searches recommend the rate 0.002 with the batch size 256, a cell that the largest grid lacks.
    share, cost = score(read_step_law(shared, with_batch=True), starts, confirm=True, attribute="settings")
    assert share >= 0.95 and cost <= 10


@pytest.mark.slow
def test_back_test_where_the_prior_slope_is_wrong(shared):
    """The mixtures of experts of Step Law, by active parameters.

    Their minima are sharp: a factor of √2 in the rate, the resolution of a bracket, costs up to 0.013.
    """
    families = {}
    for row in read_rows(shared, "steplaw_moe.csv"):
        family = families.setdefault((row["tokens"], row["batch"]), {})
        family.setdefault(int(row["active_parameters"]), {})[float(row["lr"]),] = float(row["loss"])
    ladders, starts = list_ladders(families.values()), [{"lr": lr} for lr in STARTS[:3]]
    assert score(ladders, starts, confirm=True, tolerance=0.013, attribute="settings")[0] == 1
    assert score(ladders, starts, confirm=True)[0] >= 0.95
    assert score(ladders, starts, confirm=True)[0] > 2 * score(ladders, starts, confirm=False)[0]


@pytest.mark.slow
def test_back_test_on_other_optimizers(shared):
    """The rate sweeps of Wen et al. 2025, in which diverged runs have finite losses near 7.8."""
    families, sizes = {}, {"130m": 130, "300m": 300, "520m": 520}
    for row in read_rows(shared, "marin_ablations.csv"):
        if row["setting"] in ("lr", "learning_rate") and row["model"] in sizes:
            family = families.setdefault((row["optimizer"], row["chinchilla"]), {})
            family.setdefault(sizes[row["model"]], {})[float(row["value"]),] = float(row["loss"])
    ladders = [grids for grids in list_ladders(families.values()) if min(map(len, grids.values())) >= 3]
    assert score(ladders, [{"lr": lr} for lr in STARTS], confirm=True)[0] >= 0.95
