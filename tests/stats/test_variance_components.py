"""Shares of two kinds of luck, in made-up studies with known ones."""

import numpy as np
import pytest

from llama_c4.stats.variance_components import shares


def test_worked_values():
    found = shares(np.array([[1.0, 2.0], [3.0, 4.0]]))
    assert [share.deviation**2 for share in found] == pytest.approx([2, 0.5, 0])
    assert [share.part for share in found] == pytest.approx([0.8, 0.2, 0])


@pytest.mark.parametrize("truth", [(1, 1, 1), (4, 0, 1), (0.2, 0.2, 1)])
def test_the_intervals_hold_the_truth(truth):
    random, held, studies = np.random.default_rng(1), np.zeros(3), 300
    parts = np.array(truth) / sum(truth)
    for _ in range(studies):
        w, d, e = (random.normal(0, np.sqrt(v), size) for v, size in zip(truth, ((5, 1), (1, 5), (5, 5)), strict=True))
        found = shares(3 + w + d + e)
        held += [one.interval[0] <= part <= one.interval[1] for one, part in zip(found, parts, strict=True)]
    assert (held / studies >= 0.92).all(), held / studies


def test_what_cannot_be_taken_apart_is_refused():
    for losses in (np.ones((1, 5)), np.array([[1.0, 2.0], [3.0, np.nan]])):
        with pytest.raises(ValueError, match="at least 2 x 2 finite"):
            shares(losses)
