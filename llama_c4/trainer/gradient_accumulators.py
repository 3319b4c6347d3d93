"""Sums of many gradients: in their own precision, compensated, in float64, or in fixed point.

A full-batch update adds up to tens of thousands of micro-batch gradients whose noise is far larger than their mean.
Relative error of the mean of 16,272 of them, and what another order of the same micro-batches changes:

    float32       2e-6     2e-6
    compensated   4e-8     the last digit, at most
    float64       none after rounding to float32, but for sums of very unlike terms
    int64         as float64; nothing: addition of integers is associative

Letters: g a gradient, s its tensor's sum, n micro-batches.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.runtime.distributed import Ranks


class Accumulator(Protocol):
    """Adds gradients of the same tensors, in the same order.

    Attributes:
        calibration: What has to be known before the first gradient of an update; saved between updates too.
    """

    calibration: list[int] | None

    def calibrate(self, gradients: Sequence[Tensor]) -> None:
        """Once in a run, before the first `add`: what gradients are like."""

    def add(self, gradients: Sequence[Tensor]) -> None:
        """Add one micro-batch's."""

    def add_up(self, ranks: Ranks) -> None:
        """Let every rank have the sum of all."""

    def total(self) -> list[Tensor]:
        """The sums in the precision of the gradients; good until `clear`, and free to be changed. Once an update.

        Raises:
            TrainingError: The sums are not what they should be.
        """

    def clear(self) -> None:
        """Begin anew, from 0."""

    def state_dict(self) -> dict[str, Any]:
        """The sums as they are, not rounded; live tensors."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on from a state of the same kind and tensors; they are copied."""


class PlainSum:
    """s ← s + g, in a precision of its own."""

    def __init__(self, parameters: Sequence[Tensor], *, dtype: torch.dtype | None = None) -> None:
        """`dtype` is that of the sums; None takes the parameters'."""
        self._dtypes = [p.dtype for p in parameters]
        self._sums = [torch.zeros_like(p, dtype=dtype, requires_grad=False) for p in parameters]
        self.calibration: list[int] | None = None

    def calibrate(self, gradients: Sequence[Tensor]) -> None:
        """Nothing has to be known."""

    def add(self, gradients: Sequence[Tensor]) -> None:
        torch._foreach_add_(self._sums, list(gradients))

    def add_up(self, ranks: Ranks) -> None:
        ranks.add_up(self._sums)

    def total(self) -> list[Tensor]:
        return [s.to(dtype) for s, dtype in zip(self._sums, self._dtypes, strict=True)]

    def clear(self) -> None:
        torch._foreach_zero_(self._sums)

    def state_dict(self) -> dict[str, Any]:
        return {"sums": list(self._sums)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        _copy(self._sums, state["sums"])


class CompensatedSum:
    """Kahan's sum: what a rounding lost is kept and added with the next term.

    y = g − lost, s' = s + y, lost ← (s' − s) − y, s ← s': the error does not grow with the number of terms.
    Kahan, Further remarks on reducing truncation errors, 1965.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._sums = [torch.zeros_like(p, requires_grad=False) for p in parameters]
        self._lost = [torch.zeros_like(s) for s in self._sums]
        self.calibration: list[int] | None = None

    def calibrate(self, gradients: Sequence[Tensor]) -> None:
        """Nothing has to be known."""

    def add(self, gradients: Sequence[Tensor]) -> None:
        for s, lost, g in zip(self._sums, self._lost, gradients, strict=True):
            y = g - lost
            t = s + y
            torch.sub(t, s, out=lost).sub_(y)
            s.copy_(t)

    def add_up(self, ranks: Ranks) -> None:
        ranks.add_up([*self._sums, *self._lost])

    def total(self) -> list[Tensor]:
        return self._sums

    def clear(self) -> None:
        torch._foreach_zero_(self._sums)
        torch._foreach_zero_(self._lost)

    def state_dict(self) -> dict[str, Any]:
        return {"sums": list(self._sums), "lost": list(self._lost)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        _copy(self._sums, state["sums"])
        _copy(self._lost, state["lost"])


class FixedPointSum:
    """s ← s + rint(2^k g) in 64-bit integers, with an exponent k for each tensor: any order gives the same bits.

    k leaves room for `max_terms` gradients that are `GROWTH` times as large as the largest of the update before (in the
    first one, as the gradient it was calibrated with); a larger one is found and refused. What is left resolves about
    2^-37 of that largest with 16,272 micro-batches. The exponents are the calibration; they depend on the largest
    gradients alone, so on no order.
    """

    GROWTH = 2**10
    FLOOR = 2**-8
    """A tensor's largest gradient counts as at least this part of all tensors' largest: one that was 0 may grow."""

    def __init__(self, parameters: Sequence[Tensor], *, max_terms: int) -> None:
        self._dtypes = [p.dtype for p in parameters]
        self._sums = [torch.zeros_like(p, dtype=torch.int64, requires_grad=False) for p in parameters]
        self._peaks = torch.zeros(len(parameters), dtype=torch.float64, device=parameters[0].device)
        self._limit = 2.0 ** (62 - max_terms.bit_length())
        self.calibration: list[int] | None = None

    def calibrate(self, gradients: Sequence[Tensor]) -> None:
        if self.calibration is None:
            self.calibration = self._fit(_largest(gradients).tolist())

    def _fit(self, peaks: list[float]) -> list[int]:
        """The largest k with GROWTH · 2^k · peak below the limit, from the exponent of the peak alone."""
        finite = [peak if math.isfinite(peak) else 0.0 for peak in peaks]
        usable = [max(peak, self.FLOOR * max(finite)) for peak in finite]
        room = math.frexp(self._limit / self.GROWTH)[1] - 1
        return [room - math.frexp(peak)[1] if peak else 0 for peak in usable]

    def _scales(self) -> list[float]:
        if self.calibration is None:
            raise RuntimeError("a fixed-point sum is calibrated before the first gradient is added")
        return [math.ldexp(1.0, k) for k in self.calibration]

    def add(self, gradients: Sequence[Tensor]) -> None:
        for s, g, scale in zip(self._sums, gradients, self._scales(), strict=True):
            s.add_((g.double() * scale).round_().to(torch.int64))
        torch.maximum(self._peaks, _largest(gradients), out=self._peaks)  # a NaN stays

    def add_up(self, ranks: Ranks) -> None:
        peaks = torch.zeros((ranks.size, len(self._peaks)), dtype=torch.float64, device=self._peaks.device)
        peaks[ranks.rank] = self._peaks
        ranks.add_up([*self._sums, peaks])
        self._peaks.copy_(peaks.amax(0))

    def total(self) -> list[Tensor]:
        """The next exponents follow from the gradients that were seen."""
        peaks, scales = self._peaks.tolist(), self._scales()
        if any(math.isfinite(peak) and peak * scale > self._limit for peak, scale in zip(peaks, scales, strict=True)):
            raise TrainingError(
                f"trainer.accumulator=int64: a gradient is more than {self.GROWTH} times as large as all of the update "
                "before, which is beyond the range of fixed point; the run diverges, or needs "
                "trainer.accumulator=float64, which has no such limit and is another recipe"
            )
        if any(peaks):
            self.calibration = self._fit(peaks)
        # 0 · peak is 0, or NaN where a gradient was not finite, which integers cannot say.
        return [
            (s.double().mul_(1 / scale) + 0 * peak).to(dtype)
            for s, scale, peak, dtype in zip(self._sums, scales, peaks, self._dtypes, strict=True)
        ]

    def clear(self) -> None:
        self._peaks.zero_()
        torch._foreach_zero_(self._sums)

    def state_dict(self) -> dict[str, Any]:
        return {"sums": list(self._sums), "peaks": self._peaks}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        _copy(self._sums, state["sums"])
        self._peaks.copy_(state["peaks"])


def _largest(gradients: Sequence[Tensor]) -> Tensor:
    """Largest absolute entry of each tensor, float64 [tensors]."""
    return torch.stack(torch._foreach_norm(list(gradients), math.inf)).double()


def _copy(own: list[Tensor], saved: Sequence[Tensor]) -> None:
    for tensor, source in zip(own, saved, strict=True):
        tensor.copy_(source)


ACCUMULATORS: dict[str, Callable[[Sequence[Tensor], int], Accumulator]] = {
    "float32": lambda parameters, terms: PlainSum(parameters),
    "compensated": lambda parameters, terms: CompensatedSum(parameters),
    "float64": lambda parameters, terms: PlainSum(parameters, dtype=torch.float64),
    "int64": lambda parameters, terms: FixedPointSum(parameters, max_terms=terms),
}
"""trainer.accumulator → (parameters, most micro-batches of an update) → the sum."""
