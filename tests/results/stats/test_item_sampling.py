"""Confidence intervals over items agree with SciPy and have their nominal coverage."""

import numpy as np
import pytest

from llama_c4.results.stats.sampling_error import Ratio, estimate_difference, estimate_mean


@pytest.mark.parametrize("correct", [0, 7, 20])
def test_accuracy_has_wilsons_interval(correct):
    from scipy.stats import binomtest

    estimate = estimate_mean([Ratio.from_items([1] * correct + [0] * (20 - correct))], [1], is_proportion=True)
    assert estimate.interval == pytest.approx(tuple(binomtest(correct, 20).proportion_ci(method="wilson")))


def test_difference_of_means_has_the_paired_t_interval():
    from scipy.stats import ttest_rel

    a, b = np.random.default_rng(0).normal(size=(2, 15))
    estimate = estimate_difference([Ratio.from_items(a)], [Ratio.from_items(b)], [1], is_proportion=False)
    assert estimate.interval == pytest.approx(tuple(ttest_rel(b, a).confidence_interval()))


def test_agreement_on_few_items_leaves_a_wide_interval_and_one_item_gives_none():
    same = [Ratio.from_items([1, 0] * 5)]
    assert estimate_difference(same, same, [1], is_proportion=True).interval[1] > 0.25
    assert estimate_mean([Ratio.from_items([2.0])], [1], is_proportion=False) == (2.0, None)


@pytest.mark.slow
def test_intervals_cover_the_truth_95_percent_of_the_time():
    rng, hits = np.random.default_rng(0), []
    for _ in range(1500):
        sizes = rng.integers(10, 100, size=80)
        ratio = Ratio.from_items(np.stack([2 * sizes + rng.normal(size=80) * sizes**0.5, sizes], axis=1))
        draws = rng.random(40), rng.random(120)
        a, b = ([Ratio.from_items(u < p + shift) for u, p in zip(draws, (0.3, 0.7), strict=True)] for shift in (0, 0.1))
        estimates = (
            (estimate_mean([ratio], [1], is_proportion=False), 2.0),
            (estimate_mean(a, [0.5, 0.5], is_proportion=True), 0.5),
            (estimate_difference(a, b, [0.5, 0.5], is_proportion=True), 0.1),
        )
        hits.append([estimate.interval[0] <= truth <= estimate.interval[1] for estimate, truth in estimates])
    assert np.all((np.mean(hits, axis=0) > 0.93) & (np.mean(hits, axis=0) < 0.985)), np.mean(hits, axis=0)
