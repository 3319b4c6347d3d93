"""Variance components of a crossed design, against a worked example and simulations."""

import numpy as np
import pytest

from llama_c4.results.stats import seed_variance
from llama_c4.results.stats.seed_variance import estimate_variance_components


def test_worked_values():
    components = estimate_variance_components(np.array([[1.0, 2.0], [3.0, 4.0]]))
    assert [component.sd**2 for component in components] == pytest.approx([2, 0.5, 0])
    assert [component.fraction for component in components] == pytest.approx([0.8, 0.2, 0])


@pytest.mark.slow
@pytest.mark.parametrize("truth", [(1, 1, 1), (4, 0, 1), (0.2, 0.2, 1)])
def test_intervals_cover_the_true_fractions(truth, monkeypatch):
    # 4,000 samples estimate a 2.5% tail to ±0.25 points, well below the ±1.3 points of 300 repeats.
    monkeypatch.setattr(seed_variance, "_NUM_SAMPLES", 4000)
    random, covered, repeats = np.random.default_rng(1), np.zeros(3), 300
    parts = np.array(truth) / sum(truth)
    for _ in range(repeats):
        w, d, e = (random.normal(0, np.sqrt(v), size) for v, size in zip(truth, ((5, 1), (1, 5), (5, 5)), strict=True))
        components = estimate_variance_components(3 + w + d + e)
        covered += [
            component.interval[0] <= part <= component.interval[1]
            for component, part in zip(components, parts, strict=True)
        ]
    assert (covered / repeats >= 0.92).all(), covered / repeats


def test_too_small_or_nonfinite_input_is_rejected():
    for losses in (np.ones((1, 5)), np.array([[1.0, 2.0], [3.0, np.nan]])):
        with pytest.raises(ValueError, match="2 x 2"):
            estimate_variance_components(losses)
