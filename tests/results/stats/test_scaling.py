"""Extrapolation of losses and learning rates: independently computed values, a back-test, and rejected inputs."""

import csv
import math
from statistics import median

import pytest

from llama_c4.results.stats.optimum_fit import fit_optimum
from llama_c4.results.stats.scaling import (
    ExtrapolationError,
    Normal,
    estimate_log_optimum,
    extrapolate_size,
    predict_log_lr,
    predict_loss,
)
from llama_c4.results.stats.seed_variance import SeedVariance

CAMPAIGN = (20_403_520, 48_507_392, 91_605_120)
GADRE = (78_914_048, 153_677_376, 411_616_256)  # sizes and losses on C4 from Gadre et al. 2024


def build_ladder(sizes, losses, ratio=20):
    return {(size, ratio * size): loss for size, loss in zip(sizes, losses, strict=False)}


@pytest.mark.parametrize(
    ("sizes", "losses", "mean", "sd"),
    [
        (CAMPAIGN, (3.574505, 3.257811), 3.06546, 0.02487),
        (CAMPAIGN, (3.576555, 3.291123), 3.11449, 0.02318),
        (CAMPAIGN, (3.609748, 3.257811), 3.04804, 0.02679),
        (GADRE, (3.80028, 3.43265), 3.02650, 0.04993),
    ],
)
def test_worked_values_of_a_larger_size(sizes, losses, mean, sd):
    prediction, _ = predict_loss(build_ladder(sizes, losses), sizes[2], 20 * sizes[2])
    assert (prediction.mean, prediction.sd) == pytest.approx((mean, sd), abs=1e-5)


def test_worked_value_of_a_longer_budget():
    prediction, _ = predict_loss({(100, 4000): 3.452800, (100, 8000): 3.374770}, 100, 16000)
    assert (prediction.mean, prediction.sd) == pytest.approx((3.31563, 0.01602), abs=1e-5)


def test_worked_value_of_a_larger_size_and_a_longer_budget():
    ladder = build_ladder(GADRE, (3.80028, 3.43265)) | build_ladder(GADRE, (3.64298, 3.29510), 40)
    prediction, _ = predict_loss(ladder, GADRE[2], 80 * GADRE[2])
    assert (prediction.mean, prediction.sd) == pytest.approx((2.82061, 0.06924), abs=1e-5)


def test_worked_value_of_the_learning_rate():
    optima = {214_663_680: (0.00239, 0.05), 268_304_384: (0.00231, 0.16), 429_260_800: (0.00139, 0.08)}
    log_optima = {size: Normal(math.log(lr), error) for size, (lr, error) in optima.items()}
    prediction = predict_log_lr(log_optima, 2**30)
    assert prediction.sd == pytest.approx(0.31848, abs=1e-5)
    assert predict_log_lr(log_optima, 2**31).mean - prediction.mean == pytest.approx(-0.54717 * math.log(2), abs=1e-5)
    rates = [math.exp(value) for value in (prediction.mean, *prediction.interval)]
    assert rates == pytest.approx([0.000952, 0.000510, 0.001777], abs=1e-6)


def test_one_size_extrapolates_the_learning_rate_with_the_prior_slope():
    assert predict_log_lr({100: Normal(0.0, 0.1)}, 3200).mean == pytest.approx(math.log(1 / 4))


def test_only_a_seed_sd_above_the_minimum_widens_the_interval():
    sds = [extrapolate_size((1, 4.0), (2, 3.9), 4, seed_sd).sd for seed_sd in (0, 0.005, 0.02)]
    assert sds[0] == sds[1] < sds[2]


def test_a_coarse_grid_gives_the_middle_of_its_bracket_and_an_edge_gives_nothing():
    def estimate(*losses):
        grid = {lr: {1: loss} for lr, loss in zip((1, 4, 16), losses, strict=True)}
        return estimate_log_optimum(fit_optimum(grid, SeedVariance.from_sd(0.005)), grid)

    bracket = estimate(3.3, 3.0, 3.2)
    assert (bracket.mean, bracket.sd) == pytest.approx((math.log(4), math.log(16) / math.sqrt(12)))
    assert estimate(3.3, 3.2, 3.0) is None


@pytest.mark.parametrize(
    ("ladder", "target", "message"),
    [
        (build_ladder([160], [4]), (400, 8000), "only one size.*at most 100 parameters"),
        (build_ladder([110, 160], [4, 3]), (400, 8000), "within 1.6x"),
        (build_ladder([100, 200], [4, 4]), (400, 8000), "decreases with size"),
        (build_ladder([100, 200], [4, 3]), (400, 16000), "Add a run of that size with 8,000 tokens"),
        (build_ladder([100, 200], [4, 3]), (6200, 124000), "31x.*at least 207 parameters"),
        (build_ladder([100, 200], [4, 3]), (50, 1000), "no finished run"),
        ({(100, 2000): 4, (100, 4000): 3.9}, (100, 40000), "limit is 8x"),
        ({(100, 1000): 4, (100, 2000): 3.9}, (100, 4000), "at least 18"),
        ({(100, 2000): 4, (100, 4000): 4.1}, (100, 8000), "does not decrease"),
    ],
)
def test_unsupported_predictions_are_rejected(ladder, target, message):
    with pytest.raises(ExtrapolationError, match=message):
        predict_loss(ladder, *target)


def test_back_test_on_published_runs(shared):
    path = shared / "data" / "losses" / "scaling_ladders.csv"
    ladders = {}
    for row in csv.DictReader(path.read_text().splitlines()):
        ladders.setdefault(row["recipe"], {})[int(row["parameters"]), int(row["tokens"])] = float(row["loss"])
    errors, num_inside = [], 0
    for ladder in ladders.values():
        for n2, _ in ladder:
            known = {key: loss for key, loss in ladder.items() if key[0] <= n2}
            for (size, tokens), loss in ladder.items():
                if n2 / min(known)[0] >= 1.6 and 1.4 <= size / n2 <= 30:
                    prediction, _ = predict_loss(known, size, tokens)
                    errors.append(abs(loss - prediction.mean))
                    num_inside += errors[-1] <= 1.96 * prediction.sd
    assert (len(errors), num_inside, round(median(errors), 3)) == (649, 621, 0.020)
