"""Tests of the difference between two recipes, against worked values, SciPy and simulations."""

import math

import numpy as np
import pytest
from scipy import stats

from llama_c4.results.stats.distributions import minimum_detectable_effect, t_quantile
from llama_c4.results.stats.multiple_comparisons import (
    Contrast,
    compute_selection_bias,
    contrast_with_best,
    gupta_critical,
    order_by_mean,
    select_best_subset,
)
from llama_c4.results.stats.seed_variance import SeedVariance, estimate_moderated_variance, estimate_pooled_variance
from llama_c4.results.stats.t_tests import Difference, compare_means, pairing_gain
from tests.results.stats.published import COSINE, WSD


def test_paired_test_matches_worked_values():
    a, b = WSD["sync 160"], WSD["8 workers 160"]
    diff = compare_means(a, b)
    assert diff.mean == pytest.approx(0.015171, abs=1e-6)
    assert diff.sd == pytest.approx(0.00102202, abs=1e-8)
    assert diff.interval() == (pytest.approx(0.0126322, abs=1e-7), pytest.approx(0.0177098, abs=1e-7))
    assert diff.p == pytest.approx(0.00150933, abs=1e-8)
    assert Contrast(diff, 2).verdict() == "shown"
    assert (round(Contrast(diff, 2).detectable_effect, 4), diff.required_seeds(0.001)) == (0.0033, 11)
    assert pairing_gain(a, b) == (pytest.approx(0.96, abs=0.005), pytest.approx(26, abs=0.5))
    assert compare_means(a, b, are_pairs=False).p == pytest.approx(0.00736, abs=1e-5)
    assert all(map(math.isnan, pairing_gain(dict(list(a.items())[:2]), b)))


def test_required_seeds():
    estimated, known = (
        compare_means({1: 3.0, 2: 3.1}, {1: 3.0, 2: 3.11}, noise) for noise in (None, SeedVariance.from_sd(0.0035))
    )
    assert known.required_seeds(0.005) == math.ceil((2.8016 * 0.0035 * 2**0.5 / 0.005) ** 2) == 8
    assert estimated.required_seeds(1) == 2 and estimated.required_seeds(1e-9) > 1e12
    rough = compare_means({1: 3.0}, {1: 3.1}, SeedVariance.from_sd(0.0035, 2))  # more seeds also add df
    assert known.required_seeds(0.001) < rough.required_seeds(0.001) < known.required_seeds(0.001) + 3


def test_insignificant_difference_is_inconclusive_not_equivalent():
    diff = compare_means(COSINE["sync 80"], COSINE["4 workers 80"])
    assert diff.interval() == (pytest.approx(-0.0148, abs=5e-5), pytest.approx(0.0222, abs=5e-5))
    assert (diff.p, Contrast(diff, 2).verdict()) == (pytest.approx(0.476, abs=5e-4), "undecided")


def test_p_values_of_the_published_sweeps():
    noise = estimate_pooled_variance(COSINE, near=1)

    def p(a, b):
        return compare_means(COSINE[a], COSINE[b], noise, are_pairs=False).p

    real = [("sync 20", "8 workers 20"), ("sync 40", "8 workers 40"), ("sync 20", "4 workers 20")]
    assert all(p(*pair) < 0.001 for pair in real) and p("sync 40", "4 workers 40") < 0.002
    p_values = p("sync 80", "8 workers 80"), p("sync 80", "4 workers 80"), p("4 workers 80", "8 workers 80")
    assert p_values == (pytest.approx(0.013, abs=5e-4), pytest.approx(0.21, abs=5e-3), pytest.approx(0.16, abs=5e-3))


def test_a_recipe_against_a_fixed_loss():
    """80 published runs with the mean 3.2791425 against 3.28."""
    deviation = 0.00191025
    diff = Difference(3.2791425 - 3.28, deviation / 80**0.5, 79, 80, deviation)
    assert (diff.mean / diff.standard_error, diff.p / 2) == (
        pytest.approx(-4.015, abs=5e-4),
        pytest.approx(6.7e-5, abs=5e-7),
    )


def test_identical_runs_have_zero_difference():
    diff = compare_means(COSINE["sync 80"], COSINE["sync 80"])
    assert (diff.mean, diff.interval(), diff.p, Contrast(diff, 2).verdict()) == (0, (0, 0), 1, "equal")


def test_single_runs_need_an_external_variance():
    assert compare_means({1: 3.0}, {1: 3.1}) is None
    assert compare_means({1: 3.0}, {2: 3.1}) is None
    diff = compare_means({1: 3.0}, {1: 3.1}, SeedVariance.from_sd(0.0035, 18))
    assert diff.is_borrowed and diff.interval()[0] == pytest.approx(0.1 - t_quantile(0.975, 18) * 0.0035 * 2**0.5)


EFFECTS_WITH_SAMPLE_SD = {2: 11.55, 3: 3.26, 4: 2.13, 5: 1.68, 6: 1.43, 8: 1.16, 10: 1.00, 16: 0.75, 30: 0.53}
EFFECTS_WITH_POOLED_SD = {1: 2.85, 2: 2.01, 3: 1.64, 4: 1.42, 5: 1.27, 6: 1.16, 8: 1.01, 10: 0.90}


def test_minimum_detectable_effect():
    assert {
        n: round(minimum_detectable_effect(n - 1) / n**0.5, 2) for n in EFFECTS_WITH_SAMPLE_SD
    } == EFFECTS_WITH_SAMPLE_SD
    assert {
        n: round(minimum_detectable_effect(60) / n**0.5, 2) for n in EFFECTS_WITH_POOLED_SD
    } == EFFECTS_WITH_POOLED_SD


@pytest.mark.slow
def test_paired_intervals_have_95_percent_coverage():
    random, repeats, covered = np.random.default_rng(5), 10_000, 0
    for _ in range(repeats):
        seed_effects = random.normal(0, 0.003, 3)
        a, b = (dict(enumerate((3 + gap + seed_effects + random.normal(0, 0.002, 3)).tolist())) for gap in (0, 0.004))
        low, high = compare_means(a, b).interval()
        covered += low <= 0.004 <= high
    assert covered / repeats == pytest.approx(0.95, abs=0.01)


@pytest.mark.parametrize(
    ("recipes", "freedom", "expected"), [(2, 4, 2.15), (6, 12, 2.50), (12, 24, 2.64), (36, 72, 2.86), (72, 144, 3.00)]
)
def test_gupta_critical_values(recipes, freedom, expected):
    assert gupta_critical(recipes, freedom) == pytest.approx(expected, abs=0.03)


def test_selection_bias():
    assert [round(compute_selection_bias(k, 3, 0.00354), 4) for k in (6, 12, 36)] == [0.0026, 0.0033, 0.0043]


def test_best_subset_selection():
    at_80 = {name: runs for name, runs in COSINE.items() if name.endswith("80")}
    assert select_best_subset(at_80, estimate_pooled_variance(COSINE, near=1)) == ["sync 80", "4 workers 80"]


@pytest.mark.slow
def test_simultaneous_intervals_cover_the_true_differences():
    random, kept, covered, detected = np.random.default_rng(11), [], [], []
    truth = np.array([0, 0.001, 0.002, 0.004, 0.004, 0.015])
    for _ in range(400):
        drawn = truth[:, None] + random.normal(0, 0.004, 3) + random.normal(0, 0.002, (6, 3))
        losses = {str(i): dict(enumerate(row.tolist())) for i, row in enumerate(drawn)}
        noise, gaps = estimate_moderated_variance(losses), truth - truth[int(order_by_mean(losses)[0])]
        intervals = {int(name): contrast.interval for name, contrast in contrast_with_best(losses, noise).items()}
        kept.append("0" in select_best_subset(losses, noise))
        covered.append(all(low <= gaps[index] <= high for index, (low, high) in intervals.items()))
        detected.append(intervals[5][0] > 0)
    assert min(np.mean(kept), np.mean(covered)) >= 0.95 and np.mean(detected) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("recipes", [2, 3, 6])
def test_two_seed_intervals_cover_with_or_without_a_seed_effect(recipes):
    random, repeats = np.random.default_rng(2), 400
    for share in (0, 0.5):
        covered = 0
        for _ in range(repeats):
            seed_effects = random.normal(0, share**0.5, 2)
            drawn = seed_effects + random.normal(0, (1 - share) ** 0.5, (recipes, 2))
            losses = {str(i): dict(enumerate((0.003 * row).tolist())) for i, row in enumerate(drawn)}
            low, high = compare_means(losses["0"], losses["1"], estimate_moderated_variance(losses)).interval()
            covered += low <= 0 <= high
        assert covered / repeats >= 0.93  # two standard errors below 95%


@pytest.mark.parametrize(
    ("seeds", "are_pairs", "reference"),
    [
        (range(30), None, stats.ttest_rel),
        (range(30), False, lambda b, a: stats.ttest_ind(b, a, equal_var=False)),
        (range(28, 48), None, lambda b, a: stats.ttest_ind(b, a, equal_var=False)),
        (range(4), True, lambda b, a: stats.ttest_rel(b, a[:4])),
        (range(1), None, stats.ttest_ind),
    ],
)
def test_named_tests_match_scipy(seeds, are_pairs, reference):
    random = np.random.default_rng(0)
    a, b = ({seed: random.normal(3, 0.003) for seed in recipe_seeds} for recipe_seeds in (range(30), seeds))
    gap, expected = compare_means(a, b, are_pairs=are_pairs), reference(list(b.values()), list(a.values()))
    assert (gap.t, gap.df, gap.p) == pytest.approx((expected.statistic, expected.df, expected.pvalue))
    assert gap.interval() == pytest.approx(tuple(expected.confidence_interval()))


def test_a_clear_seed_effect_keeps_the_pairing_of_unequal_seed_sets():
    random = np.random.default_rng(0)
    a = {seed: random.normal(3, 0.02) for seed in range(8)}
    gap = compare_means(a, {seed: a[seed] + random.normal(-0.012, 0.0002) for seed in range(4)})
    assert gap.num_pairs == 4 and gap.p < 1e-4


def test_a_recipe_set_is_paired_only_if_its_seed_effect_is_clear():
    pairs = [
        compare_means(runs["sync 80"], runs["8 workers 80"], estimate_moderated_variance(runs)).num_pairs
        for runs in (WSD, COSINE)
    ]
    assert pairs == [3, 0]


def test_rounding_bounds_the_error_of_constant_differences():
    gap = compare_means({1: 3.31, 2: 3.33}, {1: 3.32, 2: 3.34})
    assert gap.sd == pytest.approx(0.01 / 6**0.5) and Contrast(gap, 2).verdict() == "undecided"


def test_copies_of_a_loss_count_as_one_run():
    a = COSINE["sync 80"]
    assert compare_means(a, dict.fromkeys(a, 3.36)) == compare_means(a, {42: 3.36})
