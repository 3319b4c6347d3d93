"""The error by the choice of the text, against its formula written out and against made-up texts."""

import math

import numpy as np
import pytest

from llama_c4.stats.evaluation_variance import TextError, on_other_text, text_error
from llama_c4.stats.t_tests import Difference


def test_worked_values():
    a, b = np.array([[30.0, 33.0, 16.0], [10, 10, 5]]), np.array([[32.0, 34.0, 16.5], [10, 10, 5]])
    found = text_error([a], [b])
    rest = [2 - 1.4, 1 - 1.4, 0.5 - 0.7]  # m = 3.5 / 25
    assert found == TextError(pytest.approx(math.sqrt(1.5 * sum(r * r for r in rest)) / 25), 3)
    finer = np.array([[15.0, 15.0, 33.0, 16.0], [5, 5, 10, 5]])
    assert text_error([finer], [b]) == found == text_error([a, finer], [b, b])


def test_what_has_no_stretches_in_common_tells_nothing():
    a = np.array([[30.0, 33.0], [10, 10]])
    assert text_error([a], [np.array([[30.0, 33.0], [10, 5]])]) is None
    assert text_error([a], [np.array([[63.0], [20]])]) is None


@pytest.mark.parametrize("length", [1, 8], ids=["alone", "neighbours alike"])
def test_it_is_the_scatter_over_texts(length):
    random, stretches, found, errors = np.random.default_rng(7), 960, [], []
    targets = np.full(stretches, 100.0)
    for _ in range(400):
        a = np.stack([300 + random.normal(0, 9, stretches), targets])
        apart = 1 + np.repeat(random.normal(0, 2, stretches // length), length)
        errors.append(text_error([a], [np.stack([a[0] + apart, targets])]).error)
        found.append(apart.sum() / targets.sum())
    assert np.mean(errors) == pytest.approx(np.std(found), rel=0.1)


def test_two_kinds_of_luck_add_up():
    found = Difference(0.01, 0.003, 2, 3, 0.005)
    low, high = on_other_text(found, TextError(0.004, 11))
    assert (low + high) / 2 == pytest.approx(0.01)
    assert (high - low) / 2 == pytest.approx(math.hypot(4.302653 * 0.003, 2.228139 * 0.004))
    assert on_other_text(found, TextError(0.0, 11)) == pytest.approx(found.interval())


@pytest.mark.parametrize("error", [0.1, 1, 10])
def test_the_true_difference_lies_in_its_interval(error):
    random, studies = np.random.default_rng(3), 2000
    means, scatter = random.normal(0, math.hypot(1, error), studies), random.chisquare(2, studies) / 2
    found = [Difference(m, math.sqrt(s), 2, 3, 1.0) for m, s in zip(means, scatter, strict=True)]
    ends = [on_other_text(one, TextError(error, 600)) for one in found]
    assert 0.94 < np.mean([low < 0 < high for low, high in ends]) < 0.98
