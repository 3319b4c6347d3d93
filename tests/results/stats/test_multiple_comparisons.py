"""Contrasts with a tuning error, against a worked example and SciPy's distributions."""

import math
from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from llama_c4.results.descriptions import describe_tuning_error
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.runs.final_losses import Recipe
from llama_c4.results.stats.multiple_comparisons import Contrast, Verdict
from llama_c4.results.stats.t_tests import Difference


def build_difference(mean, standard_error=0.002, df=3):
    return Difference(mean, standard_error, df, num_pairs=4, sd=2 * standard_error)


def build_worked_example(confidence=0.95):
    baseline = Recipe("baseline", {1: 3.56, 2: 3.55, 3: 3.57, 4: 3.54}, tuning_error=0.004164)
    idea = Recipe("idea", {1: 3.5515, 2: 3.5347, 3: 3.5598, 4: 3.528}, tuning_error=0.00112, confidence=confidence)
    return RecipeSet([baseline, idea]).contrast("baseline", "idea")


def test_worked_example():
    contrast = build_worked_example()
    assert contrast.seed_half_width == pytest.approx(0.004628, abs=1e-6)
    assert contrast.interval == pytest.approx((-0.02114, -0.00186), abs=1e-5)
    assert contrast.verdict() == Verdict.SIGNIFICANT


def test_the_higher_confidence_of_both_recipes_decides():
    contrast = build_worked_example(confidence=0.99)
    assert contrast.p == build_worked_example().p
    assert 0.01 < contrast.p < 0.05
    assert contrast.verdict() == Verdict.INCONCLUSIVE


@pytest.mark.parametrize("num_recipes", [2, pytest.param(4, marks=pytest.mark.slow)])
@pytest.mark.parametrize("confidence", [0.95, 0.99])
def test_interval_and_p_match_scipy(num_recipes, confidence):
    critical = stats.t.ppf((1 + confidence) / 2, 3)
    if num_recipes > 2:
        critical = stats.studentized_range.ppf(confidence, num_recipes, 3) / math.sqrt(2)
    half_width = math.hypot(0.002 * critical, 0.004 * stats.norm.ppf((1 + confidence) / 2))
    contrast = Contrast(build_difference(half_width), num_recipes, 0.004, confidence)
    assert contrast.interval == pytest.approx((0, 2 * half_width), abs=1e-6)
    assert contrast.p == pytest.approx(1 - confidence, rel=1e-3)


@pytest.mark.parametrize("df", [1, 3, math.inf])
def test_p_of_extreme_differences(df):
    assert Contrast(build_difference(0.0, 0.0, df), 2, 0.004).p == 1
    assert Contrast(build_difference(0.004, 1e-13, df), 2, 0.004).p == pytest.approx(2 * stats.norm.sf(1))
    assert 0 <= Contrast(build_difference(5.0, 1e-6, df), 2, 0.004).p < 1e-6


@pytest.mark.parametrize("confidence", [0.95, 0.99])
def test_equivalence_uses_one_sided_tests_with_the_tuning_error(confidence):
    contrast = Contrast(build_difference(0.001), 2, 0.004, confidence)
    bound = 0.001 + math.hypot(0.002 * stats.t.ppf(confidence, 3), 0.004 * stats.norm.ppf(confidence))
    assert contrast.verdict(1.001 * bound) == Verdict.EQUIVALENT
    assert contrast.verdict(0.999 * bound) == Verdict.INCONCLUSIVE


def test_without_a_tuning_error_the_contrast_is_exactly_the_t_test():
    difference = build_difference(0.007)
    contrast = Contrast(difference, 2)
    assert contrast.interval == difference.interval()
    assert contrast.p == difference.p
    assert describe_tuning_error(contrast) == ""


@pytest.mark.parametrize("tuning_error", [0.001, 0.004])
def test_detectable_effect_has_about_80_percent_power(tuning_error):
    effect = Contrast(build_difference(0.0), 2, tuning_error).detectable_effect
    random = np.random.default_rng(0)
    means = random.normal(effect, math.hypot(0.002, tuning_error), 20_000)
    errors = 0.002 * np.sqrt(random.chisquare(3, 20_000) / 3)
    power = np.mean(means > np.hypot(stats.t.ppf(0.975, 3) * errors, 1.96 * tuning_error))
    assert 0.79 < power < 0.86


def test_required_seeds_suffice_at_the_level_of_an_extended_study():
    def compute_effect(seeds):
        difference = build_difference(0.0, 0.004 / math.sqrt(seeds), df=seeds - 1)
        return Contrast(difference, 2, 0.001, 0.99).detectable_effect

    contrast = Contrast(build_difference(0.0), 2, 0.001)
    seeds = contrast.required_seeds(0.005)
    assert compute_effect(seeds) <= 0.005 < compute_effect(seeds - 1)
    assert contrast.required_seeds(0.003) is None


def test_description_discourages_seeds_only_if_the_tuning_error_dominates():
    contrast = build_worked_example()
    text = describe_tuning_error(contrast)
    assert "0.0046" in text
    assert "0.0085" in text
    assert "more seeds" in text
    assert "more seeds" not in describe_tuning_error(replace(contrast, tuning_error=0.001))
