"""The sampling error of the validation text, against a worked example and simulated texts."""

import math

import numpy as np
import pytest

from llama_c4.results.stats.multiple_comparisons import Contrast
from llama_c4.results.stats.sampling_error import SamplingError, add_sampling_error, estimate_sampling_error
from llama_c4.results.stats.t_tests import Difference


def test_worked_values():
    a, b = np.array([[30.0, 33.0, 16.0], [10, 10, 5]]), np.array([[32.0, 34.0, 16.5], [10, 10, 5]])
    noise = estimate_sampling_error([a], [b])
    residuals = [2 - 1.4, 1 - 1.4, 0.5 - 0.7]  # m = 3.5 / 25
    assert noise == SamplingError(pytest.approx(math.sqrt(1.5 * sum(r * r for r in residuals)) / 25), 3)
    finer = np.array([[15.0, 15.0, 33.0, 16.0], [5, 5, 10, 5]])
    assert estimate_sampling_error([finer], [b]) == noise == estimate_sampling_error([a, finer], [b, b])


def test_runs_without_common_segments_give_no_estimate():
    a = np.array([[30.0, 33.0], [10, 10]])
    assert estimate_sampling_error([a], [np.array([[30.0, 33.0], [10, 5]])]) is None
    assert estimate_sampling_error([a], [np.array([[63.0], [20]])]) is None


@pytest.mark.slow
@pytest.mark.parametrize("length", [1, 8], ids=["independent", "autocorrelated"])
def test_error_matches_the_sd_across_texts(length):
    random, segments, differences, errors = np.random.default_rng(7), 960, [], []
    targets = np.full(segments, 100.0)
    for _ in range(400):
        a = np.stack([300 + random.normal(0, 9, segments), targets])
        gaps = 1 + np.repeat(random.normal(0, 2, segments // length), length)
        errors.append(estimate_sampling_error([a], [np.stack([a[0] + gaps, targets])]).standard_error)
        differences.append(gaps.sum() / targets.sum())
    assert np.mean(errors) == pytest.approx(np.std(differences), rel=0.1)


def test_seed_and_text_half_widths_add_in_quadrature():
    diff = Difference(0.01, 0.003, 2, 3, 0.005)
    low, high = add_sampling_error(Contrast(diff, 2), SamplingError(0.004, 11))
    assert (low + high) / 2 == pytest.approx(0.01)
    assert (high - low) / 2 == pytest.approx(math.hypot(4.302653 * 0.003, 2.228139 * 0.004))
    assert add_sampling_error(Contrast(diff, 2), SamplingError(0.0, 11)) == pytest.approx(diff.interval())


def test_interval_keeps_the_tuning_error_and_the_confidence_level():
    contrast = Contrast(Difference(0.0, 0.003, 2, 3, 0.005), 2, tuning_error=0.005, confidence=0.99)
    _, high = add_sampling_error(contrast, SamplingError(0.004, 11))
    assert high == pytest.approx(math.hypot(9.924843 * 0.003, 2.575829 * 0.005, 3.169273 * 0.004))


@pytest.mark.parametrize("error", [0.1, 1, 10])
def test_interval_covers_the_true_difference(error):
    random, repeats = np.random.default_rng(3), 2000
    means, variances = random.normal(0, math.hypot(1, error), repeats), random.chisquare(2, repeats) / 2
    diffs = [Difference(m, math.sqrt(s), 2, 3, 1.0) for m, s in zip(means, variances, strict=True)]
    intervals = [add_sampling_error(Contrast(diff, 2), SamplingError(error, 600)) for diff in diffs]
    assert 0.94 < np.mean([low < 0 < high for low, high in intervals]) < 0.98
