"""A whole study, from the command to its verdict, on losses whose optima and difference are known.

This is the only fast test that finishes a study.
"""

import json
import math
from pathlib import Path
from statistics import fmean

import pytest
from scipy import stats

from llama_c4.config.identity import run_folder
from tests.tuning.study_folder import read_rows

TOKENS = 1024
TUNING_SEED = 42
NEW_SEEDS = [1, 2, 3]


def read_losses(lab, optimizer):
    """Return (learning rate, seed) → loss for an optimizer's runs, without the baseline's longer run."""
    losses = {}
    for config in lab.trained:
        if config.optim.name == optimizer and config.training.total_tokens == TOKENS:
            result = json.loads(Path(run_folder(config), "result.json").read_text())
            losses[config.optim.lr, config.runtime.seed] = result["loss"]
    return losses


def compute_tuning_error(losses):
    """Compute 0.04 (a + b), where a and b are the excess losses of the best tuning run's neighbors."""
    curve = [losses[rate, seed] for rate, seed in sorted(losses) if seed == TUNING_SEED]
    best = curve.index(min(curve))
    return 0.04 * (curve[best - 1] + curve[best + 1] - 2 * curve[best])


@pytest.mark.slow
def test_study_finds_the_optima_and_its_verdict_matches_a_paired_t_test_on_new_seeds(lab):
    lab.best_rates = {"adamw": 0.0141, "sgd": 0.02}  # between two tested rates, and at the edge of the first round
    lab.best_decay = 0.1 * math.e  # AdamW's decay of 0.1 then costs 0.05 nats; SGD has no decay
    assert lab.start("optim=adamw,sgd", "runtime.seed=1,2,3") == 0
    adamw, sgd = read_rows()

    confirmed_losses = {}
    tuning_errors = []
    for row in (adamw, sgd):
        arm = row["arm"]
        rate = row["settings"]["optim.lr"]
        assert rate == pytest.approx(lab.best_rates[arm], rel=0.1)  # the next rates are a factor of 1.41 away

        losses = read_losses(lab, arm)
        new_seed_runs = [run for run in sorted(losses) if run[1] != TUNING_SEED]
        assert new_seed_runs == [(rate, seed) for seed in NEW_SEEDS]
        assert row["seeds"] == NEW_SEEDS
        confirmed_losses[arm] = [losses[run] for run in new_seed_runs]
        assert row["loss"] == pytest.approx(fmean(confirmed_losses[arm]), abs=1e-12)
        tuning_errors.append(compute_tuning_error(losses))

    low, high = stats.ttest_rel(confirmed_losses["sgd"], confirmed_losses["adamw"]).confidence_interval(0.95)
    difference = (low + high) / 2
    tuning_half_width = stats.norm.ppf(0.975) * math.hypot(*tuning_errors)
    half_width = math.hypot((high - low) / 2, tuning_half_width)
    assert sgd["difference"] == pytest.approx(difference, abs=1e-12)
    assert sgd["interval"] == pytest.approx([difference - half_width, difference + half_width], abs=1e-7)
    assert (adamw["verdict"], sgd["verdict"]) == (None, "better")

    # The loss is 3 + 20 tokens^-0.4, with noise of sd 0.002. Both tolerances are about four standard errors.
    assert difference == pytest.approx(-0.05, abs=0.007)
    true_speedup = (1 - 0.05 / (20 * TOKENS**-0.4)) ** -2.5
    assert sgd["speedup"]["ratio"] == pytest.approx(true_speedup, abs=0.015)
