"""Gradient accumulators meet their error bounds, and fixed-point sums are independent of order and ranks."""

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.trainer.gradient_accumulators import ACCUMULATORS, Accumulator, FixedPointSum
from tests.tiers import slow_after_first_case

N = 2000
PARAMETERS = [torch.zeros(7, 5), torch.zeros(11)]


def gradients(n: int = N, *, seed: int = 0) -> list[list[Tensor]]:
    """Draw gradients whose noise is 50 times their mean. The second tensor's gradients are 1000 times smaller."""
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


@slow_after_first_case
@pytest.mark.parametrize(
    ("name", "of_terms", "of_sum"), [("float32", N, 0), ("compensated", 2, 0), ("float64", 1e-5, 1), ("int64", 1e-3, 1)]
)
def test_the_error_is_within_its_bound(name: str, of_terms: float, of_sum: float) -> None:
    """Bounds in units of 2^-24: n·Σ|g| for a plain float32 sum of n terms, 2·Σ|g| for Kahan, |Σg| if exact."""
    terms = gradients()
    for actual, true, size in zip(
        summed(name, terms).finalize(), exact(terms), exact([[g.abs() for g in t] for t in terms]), strict=True
    ):
        bound = 2**-24 * (of_terms * size + of_sum * true.abs())
        assert bool(((actual.double() - true).abs() <= bound).all())


@pytest.mark.slow
def test_a_plain_sum_depends_on_the_order_and_fixed_point_does_not() -> None:
    terms = gradients()
    for name, is_order_independent in (("float32", False), ("int64", True)):
        forward, backward = (summed(name, order).finalize() for order in (terms, terms[::-1]))
        assert all(torch.equal(a, b) for a, b in zip(forward, backward, strict=True)) is is_order_independent


@pytest.mark.parametrize("ranks", [2, 3, 4])
def test_fixed_point_sum_is_independent_of_the_number_of_ranks(ranks: int) -> None:
    terms = gradients(200)
    single_rank = summed("int64", terms).state_dict()
    parts = [summed("int64", terms[rank::ranks]).state_dict() for rank in range(ranks)]
    for i, expected in enumerate(single_rank["sums"]):
        assert torch.equal(sum(part["sums"][i] for part in parts), expected)
    assert torch.equal(torch.stack([part["peaks"] for part in parts]).amax(0), single_rank["peaks"])


def test_recalibrated_exponents_are_independent_of_order() -> None:
    terms = gradients(50)
    forward, backward = summed("int64", terms), summed("int64", terms[::-1])
    before = forward.calibration
    forward.finalize()
    backward.finalize()
    assert forward.calibration == backward.calibration != before


def test_fixed_point_rejects_overflow_and_propagates_nan() -> None:
    terms = gradients(3)
    growing = summed("int64", terms)
    growing.add([4 * FixedPointSum.GROWTH * g for g in terms[0]])
    with pytest.raises(TrainingError, match=r"trainer\.accumulator=int64.* 1024 .*trainer\.accumulator=float64"):
        growing.finalize()
    for non_finite in (float("nan"), float("inf")):
        broken = summed("int64", terms)
        broken.add([torch.full_like(p, non_finite) for p in PARAMETERS])
        assert all(bool(total.isnan().all()) for total in broken.finalize())


@pytest.mark.parametrize("name", ACCUMULATORS)
def test_resumed_sum_is_bitwise_exact(name: str) -> None:
    terms = gradients(20)
    expected, first = summed(name, terms), summed(name, terms[:7])
    saved: dict[str, Any] = first.state_dict()
    second = ACCUMULATORS[name](PARAMETERS, N)
    second.calibration = first.calibration
    second.load_state_dict(saved)
    for term in terms[7:]:
        second.add(term)
    assert all(torch.equal(a, b) for a, b in zip(second.finalize(), expected.finalize(), strict=True))
    second.clear()
    assert not any(total.any() for total in second.finalize())
