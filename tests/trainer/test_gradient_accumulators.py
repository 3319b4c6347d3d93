"""Sums of thousands of gradients: within their bounds, and in fixed point the same for any order and any ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS, Accumulator, FixedPointSum

N = 2000
PARAMETERS = [torch.zeros(7, 5), torch.zeros(11)]


def gradients(n: int = N, *, seed: int = 0) -> list[list[Tensor]]:
    """Noise 50 times the mean, as between micro-batches; the second tensor's are 1000 times smaller."""
    random = torch.Generator().manual_seed(seed)
    scales = (1.0, 1e-3)
    return [
        [s * (0.02 + torch.randn(p.shape, generator=random)) for p, s in zip(PARAMETERS, scales, strict=True)]
        for _ in range(n)
    ]


def summed(name: str, terms: Sequence[Sequence[Tensor]]) -> Accumulator:
    total = ACCUMULATORS[name](PARAMETERS, N)
    total.calibrate(gradients(1)[0])
    for term in terms:
        total.add(term)
    return total


def exact(terms: Sequence[Sequence[Tensor]]) -> list[Tensor]:
    return [torch.stack([t[i].double() for t in terms]).sum(0) for i in range(len(PARAMETERS))]


@pytest.mark.parametrize(
    ("name", "of_terms", "of_sum"), [("float32", N, 0), ("compensated", 2, 0), ("float64", 1e-5, 1), ("int64", 1e-3, 1)]
)
def test_the_error_is_within_its_bound(name: str, of_terms: float, of_sum: float) -> None:
    """In units of 2^-24: n·Σ|g| for a plain sum of n float32 terms, 2·Σ|g| for Kahan's, |Σg| for an exact one."""
    terms = gradients()
    for found, true, size in zip(
        summed(name, terms).total(), exact(terms), exact([[g.abs() for g in t] for t in terms]), strict=True
    ):
        bound = 2**-24 * (of_terms * size + of_sum * true.abs())
        assert bool(((found.double() - true).abs() <= bound).all())


def test_a_plain_sum_depends_on_the_order_and_fixed_point_does_not() -> None:
    terms = gradients()
    for name, is_free in (("float32", False), ("int64", True)):
        one, other = (summed(name, order).total() for order in (terms, terms[::-1]))
        assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True)) is is_free


@pytest.mark.parametrize("ranks", [2, 3, 4])
def test_fixed_point_sums_of_any_number_of_ranks_add_up_to_the_same_bits(ranks: int) -> None:
    terms = gradients(200)
    alone = summed("int64", terms).state_dict()
    parts = [summed("int64", terms[rank::ranks]).state_dict() for rank in range(ranks)]
    for i, whole in enumerate(alone["sums"]):
        assert torch.equal(sum(part["sums"][i] for part in parts), whole)
    assert torch.equal(torch.stack([part["peaks"] for part in parts]).amax(0), alone["peaks"])


def test_the_exponents_of_the_next_update_depend_on_no_order() -> None:
    terms = gradients(50)
    one, other = summed("int64", terms), summed("int64", terms[::-1])
    before = one.calibration
    one.total()
    other.total()
    assert one.calibration == other.calibration != before


def test_fixed_point_refuses_what_it_cannot_hold_and_passes_on_what_is_not_finite() -> None:
    terms = gradients(3)
    growing = summed("int64", terms)
    growing.add([4 * FixedPointSum.GROWTH * g for g in terms[0]])
    with pytest.raises(TrainingError, match=r"trainer\.accumulator=int64: a gradient is more than 1024 times as large"):
        growing.total()
    for odd in (float("nan"), float("inf")):
        broken = summed("int64", terms)
        broken.add([torch.full_like(p, odd) for p in PARAMETERS])
        assert all(bool(total.isnan().all()) for total in broken.total())


@pytest.mark.parametrize("name", ACCUMULATORS)
def test_a_sum_saved_in_the_middle_goes_on_to_the_same_bits(name: str) -> None:
    terms = gradients(20)
    whole, first = summed(name, terms), summed(name, terms[:7])
    saved: dict[str, Any] = first.state_dict()
    second = ACCUMULATORS[name](PARAMETERS, N)
    second.calibration = first.calibration
    second.load_state_dict(saved)
    for term in terms[7:]:
        second.add(term)
    assert all(torch.equal(a, b) for a, b in zip(second.total(), whole.total(), strict=True))
    second.clear()
    assert not any(total.any() for total in second.total())
