"""Seed variance estimates, against independently computed values for published sweeps and against simulations."""

import math
import tracemalloc

import numpy as np
import pytest
from scipy import stats

from llama_c4.results.stats.seed_variance import (
    compute_bartlett_p,
    estimate_moderated_variance,
    estimate_pooled_variance,
    sample_variance,
)
from tests.results.stats.published import COSINE, WSD


def test_the_noise_of_published_sweeps():
    cosine, wsd = estimate_pooled_variance(COSINE, near=1), estimate_pooled_variance(WSD, near=1)
    assert (cosine.residual_sd, cosine.residual_df) == (pytest.approx(0.00371926, abs=1e-8), 16)
    assert (cosine.sd, cosine.df) == (pytest.approx(0.0035356, abs=1e-7), 18)
    assert (cosine.seed_f_statistic, cosine.seed_fraction) == (pytest.approx(0.133314, abs=1e-6), 0)
    assert (wsd.residual_sd, wsd.residual_df) == (pytest.approx(0.00113722, abs=1e-8), 18)
    assert (wsd.seed_f_statistic, wsd.seed_fraction) == (
        pytest.approx(88.4585, abs=1e-4),
        pytest.approx(0.897392, abs=1e-6),
    )


@pytest.mark.slow
def test_estimate_is_unbiased_with_unequal_seed_counts():
    random, variances = np.random.default_rng(3), []
    for _ in range(400):
        seed_effects = random.normal(0, 0.004, 8)
        losses = {
            str(i): {seed: 3 + 0.001 * i + seed_effects[seed] + random.normal(0, 0.002) for seed in range(seeds)}
            for i, seeds in enumerate((3, 3, 5, 8, 8))
        }
        noise = estimate_pooled_variance(losses)
        assert noise.residual_df == 27 - 5 - 7
        variances.append(noise.residual_sd**2)
    assert math.sqrt(np.mean(variances)) == pytest.approx(0.002, rel=0.03)


def test_distant_diverged_and_single_run_recipes_are_not_pooled():
    near = {"a": {1: 3.0, 2: 3.002}, "b": {1: 3.01, 2: 3.012}}
    cliff = {"c": {1: 3.1, 2: 3.4}, "d": {1: 3.0, 2: math.nan}, "e": {1: 3.0}}
    assert estimate_pooled_variance(near | cliff) == estimate_pooled_variance(near)
    assert estimate_pooled_variance({"e": {1: 3.0}}) is None
    assert estimate_pooled_variance({"a": {1: 3.0, 2: 3.002}, "b": {3: 3.01, 4: 3.012}}).seed_fraction == 0


def test_the_sparse_anova_matches_dense_least_squares():
    random = np.random.default_rng(0)
    seeds = [(0, 1, 2), (1, 2, 3, 4), (0, 4), (5, 6, 7), (5, 6), (8, 9)]
    losses = {str(i): {seed: random.normal(3, 0.003) for seed in row} for i, row in enumerate(seeds)}
    x = np.array([np.r_[np.eye(6)[i], np.eye(10)[seed]] for i, row in enumerate(seeds) for seed in row])
    y = np.array([loss for runs in losses.values() for loss in runs.values()])
    effects, _, rank, _ = np.linalg.lstsq(x, y)
    noise = estimate_pooled_variance(losses)
    assert noise.residual_df == len(y) - rank
    assert noise.residual_sd**2 * noise.residual_df == pytest.approx(((y - x @ effects) ** 2).sum())


def test_unstable_recipe_does_not_inflate_other_variances():
    sds = {"a": 0.001, "b": 0.002, "c": 0.003, "d": 0.004, "unstable": 0.04}
    losses = {name: {1: 3 - sd, 2: 3, 3: 3 + sd} for name, sd in sds.items()}
    noise, prior = estimate_moderated_variance(losses), 0.003**2 / math.log(2)  # median(χ²_2 / 2) = ln 2
    assert noise.is_uneven
    assert noise.variance(losses["a"].values()) == pytest.approx(((4 * prior + 2e-6) / 6, 6))
    assert noise.variance(losses["unstable"].values()) == pytest.approx((0.04**2, 6))
    assert noise.variance([3.0]) == pytest.approx((prior, 4))


def test_the_prior_has_8_df_on_a_steep_sweep_with_a_single_seed_winner():
    losses = {str(i): {1: 3.0 + i, 2: 3.01 + i} for i in range(12)}
    assert estimate_moderated_variance(losses | {"larger model": {1: 2.0}}).df == 8
    assert estimate_moderated_variance({"single": {1: 2.0}, "copied": {1: 3.1, 2: 3.1}}) is None


@pytest.mark.slow
@pytest.mark.parametrize(("recipes", "seeds"), [(15, 2), (15, 3), (40, 3)])
def test_equal_variances_are_rarely_flagged_as_unequal(recipes, seeds):
    sweeps = np.random.default_rng(0).normal(3, 0.003, (200, recipes, seeds)).tolist()
    flags = [
        estimate_pooled_variance({str(i): dict(enumerate(row)) for i, row in enumerate(sweep)}).is_uneven
        for sweep in sweeps
    ]
    assert np.mean(flags) <= 0.03  # 1% and three standard errors


@pytest.mark.slow
def test_memory_is_linear_in_the_number_of_runs():
    rows = np.random.default_rng(0).normal(3, 0.003, (1000, 4)).tolist()
    losses = {str(i): dict(enumerate(row, i // 2 * 4)) for i, row in enumerate(rows)}
    estimate_pooled_variance(COSINE)  # keeps SciPy's import out of the measurement
    tracemalloc.start()
    try:
        assert estimate_pooled_variance(losses).residual_df == 1500
        assert tracemalloc.get_traced_memory()[1] < 10e6  # a dense design matrix takes 64 MB
    finally:
        tracemalloc.stop()


def test_unstable_recipes_far_from_the_best_stay_out_of_a_small_prior():
    recipes = {3.0: 0.003, 3.02: 0.003, 4.0: 0.2, 5.0: 0.4}
    noise = estimate_moderated_variance(
        {str(mean): {1: mean - sd, 2: mean, 3: mean + sd} for mean, sd in recipes.items()}
    )
    assert (noise.sd, noise.df) == pytest.approx((0.003, 4))


@pytest.mark.parametrize("sizes", [(2, 2), (3, 8), (2, 3, 5, 40)])
def test_bartlett_test_matches_scipy(sizes):
    rng = np.random.default_rng(0)
    samples = [rng.normal(3, 0.002 * (1 + index), size) for index, size in enumerate(sizes)]
    variances = list(map(sample_variance, samples))
    assert compute_bartlett_p(variances) == pytest.approx(stats.bartlett(*samples).pvalue, rel=1e-9)
    assert compute_bartlett_p(variances[:1] * 3) == pytest.approx(1)
