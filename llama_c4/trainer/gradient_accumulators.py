"""Gradient accumulators for full-batch training: plain, Kahan-compensated, float64 and fixed-point summation.

A full-batch update sums up to tens of thousands of micro-batch gradients, whose noise is far larger than their mean.
Measured on an update of 16,272 micro-batches:

    accumulator   relative error of the mean       effect of reordering the micro-batches
    float32       2e-6                             2e-6
    compensated   4e-8                             at most the last digit
    float64       none after rounding to float32   none, unless the terms differ greatly in magnitude
    int64         same as float64                  none, because integer addition is associative

Notation: g is a gradient and s the running sum of its tensor.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from llama_c4.config.errors import TrainingError
from llama_c4.runtime.distributed.ranks import Ranks


class Accumulator:
    """Sums gradients, s ← s + g. Every call must pass gradients of the same parameters in the same order.

    Attributes:
        calibration: The per-tensor exponents of `FixedPointSum`, or None for the other accumulators. They must be known
            before an update's first gradient, so every checkpoint stores them.
        payload_bytes: Size of the sums that `all_reduce` exchanges.
        is_order_independent: True if the sums are bitwise independent of the order of terms and the number of ranks.
    """

    is_order_independent = False

    def __init__(self, parameters: Sequence[Tensor], *, dtype: torch.dtype | None = None) -> None:
        """Allocate the sums in `dtype`, or in the parameters' dtype if it is None."""
        self._dtypes = [p.dtype for p in parameters]
        self._sums = [torch.zeros_like(p, dtype=dtype, requires_grad=False) for p in parameters]
        self.payload_bytes = sum(s.nbytes for s in self._sums)
        self.calibration: list[int] | None = None

    def calibrate(self, gradients: Sequence[Tensor]) -> None:
        """Estimate the gradient scale from a sample. Called once per run, before the first `add`."""

    def add(self, gradients: Sequence[Tensor]) -> None:
        """Add the gradients of one micro-batch."""
        torch._foreach_add_(self._sums, list(gradients))

    def all_reduce(self, ranks: Ranks) -> None:
        """Sum across ranks, in place."""
        ranks.all_reduce(self._sums)

    def finalize(self) -> list[Tensor]:
        """Return the sums in the gradients' dtype. Call it once per update.

        The tensors are valid until `clear` and may be modified.

        Raises:
            TrainingError: The sums overflowed.
        """
        return [s.to(dtype) for s, dtype in zip(self._sums, self._dtypes, strict=True)]

    def clear(self) -> None:
        """Reset the sums to zero."""
        torch._foreach_zero_(self._sums)

    def state_dict(self) -> dict[str, Any]:
        """Return the sums in the accumulator's precision. Tensors are not copied."""
        return {"sums": list(self._sums)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Copy in a state that was saved by the same kind of accumulator for the same parameters."""
        _copy_tensors(self._sums, state["sums"])


class CompensatedSum(Accumulator):
    """Kahan summation: the rounding error c of each addition is subtracted from the next term.

    y = g − c, s' = s + y, c ← (s' − s) − y, s ← s'. The error does not grow with the number of terms. Checkpoints store
    c under the key `lost`. Source: Kahan, Further remarks on reducing truncation errors, 1965.
    """

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        super().__init__(parameters)
        self._compensations = [torch.zeros_like(s) for s in self._sums]
        self.payload_bytes *= 2

    def add(self, gradients: Sequence[Tensor]) -> None:
        for s, compensation, g in zip(self._sums, self._compensations, gradients, strict=True):
            y = g - compensation
            new_sum = s + y
            torch.sub(new_sum, s, out=compensation)
            compensation.sub_(y)
            s.copy_(new_sum)

    def all_reduce(self, ranks: Ranks) -> None:
        ranks.all_reduce([*self._sums, *self._compensations])

    def clear(self) -> None:
        torch._foreach_zero_(self._sums)
        torch._foreach_zero_(self._compensations)

    def state_dict(self) -> dict[str, Any]:
        return {"sums": list(self._sums), "lost": list(self._compensations)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        _copy_tensors(self._sums, state["sums"])
        _copy_tensors(self._compensations, state["lost"])


class FixedPointSum(Accumulator):
    """Fixed-point summation, s ← s + rint(2^k g) in int64. The result is bitwise independent of the order of terms.

    Each tensor has an exponent k, which is chosen from the tensor's peak: its largest absolute gradient entry in the
    previous update, or in the calibration gradient for the first update. The exponent leaves headroom for `max_terms`
    gradients that are `GROWTH` times as large as the peak. A larger gradient raises an error. With 16,272
    micro-batches, the resolution is about 2^-37 of the peak. The exponents are stored in `calibration`. They depend
    only on maxima, so they are order-independent too.
    """

    is_order_independent = True
    GROWTH = 2**10
    FLOOR = 2**-8
    """Each tensor's peak is raised to at least this fraction of the largest peak, so a zero gradient can grow."""

    def __init__(self, parameters: Sequence[Tensor], *, max_terms: int) -> None:
        super().__init__(parameters, dtype=torch.int64)
        self._peaks = torch.zeros(len(parameters), dtype=torch.float64, device=parameters[0].device)
        self._limit = 2.0 ** (62 - max_terms.bit_length())  # `max_terms` terms of this size sum to less than 2^62

    def calibrate(self, gradients: Sequence[Tensor]) -> None:
        if self.calibration is None:
            self.calibration = self._fit_exponents(_max_abs(gradients).tolist())

    def _fit_exponents(self, peaks: list[float]) -> list[int]:
        """Find each tensor's largest k with GROWTH · 2^k · peak below the limit, using only the peak's exponent."""
        finite = [peak if math.isfinite(peak) else 0.0 for peak in peaks]
        floored = [max(peak, self.FLOOR * max(finite)) for peak in finite]

        # frexp(x) returns (m, e) with x = m · 2^e and 0.5 <= m < 1.
        _, limit_exponent = math.frexp(self._limit / self.GROWTH)
        headroom_bits = limit_exponent - 1
        exponents = []
        for peak in floored:
            _, peak_exponent = math.frexp(peak)
            exponents.append(headroom_bits - peak_exponent if peak else 0)
        return exponents

    def _scales(self) -> list[float]:
        if self.calibration is None:
            raise RuntimeError("FixedPointSum must be calibrated before the first gradient is added")
        return [math.ldexp(1.0, k) for k in self.calibration]  # 2^k

    def add(self, gradients: Sequence[Tensor]) -> None:
        for s, g, scale in zip(self._sums, gradients, self._scales(), strict=True):
            s.add_((g.double() * scale).round_().to(torch.int64))
        torch.maximum(self._peaks, _max_abs(gradients), out=self._peaks)  # propagates NaN

    def all_reduce(self, ranks: Ranks) -> None:
        # The all-reduce adds, so each rank puts its peaks in a row of its own, and the maximum is taken afterwards.
        peaks = torch.zeros((ranks.size, len(self._peaks)), dtype=torch.float64, device=self._peaks.device)
        peaks[ranks.rank] = self._peaks
        ranks.all_reduce([*self._sums, peaks])
        self._peaks.copy_(peaks.amax(0))

    def finalize(self) -> list[Tensor]:
        """Return the sums, and recalibrate the exponents on this update's gradients."""
        peaks = self._peaks.tolist()
        scales = self._scales()
        if any(math.isfinite(peak) and peak * scale > self._limit for peak, scale in zip(peaks, scales, strict=True)):
            raise TrainingError(
                f"trainer.accumulator=int64: a gradient is more than {self.GROWTH} times as large as the previous "
                "update's largest, which overflows the fixed-point range. If the run is not diverging, set "
                "trainer.accumulator=float64, which has no such limit (the run must then start over)."
            )
        if any(peaks):
            self.calibration = self._fit_exponents(peaks)

        # Integers cannot represent NaN. Adding 0 · peak restores it if a gradient was not finite.
        totals = []
        for s, scale, peak, dtype in zip(self._sums, scales, peaks, self._dtypes, strict=True):
            total = s.double().mul_(1 / scale) + 0 * peak
            total = total.to(dtype)
            totals.append(total)
        return totals

    def clear(self) -> None:
        self._peaks.zero_()
        torch._foreach_zero_(self._sums)

    def state_dict(self) -> dict[str, Any]:
        return {"sums": list(self._sums), "peaks": self._peaks}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        _copy_tensors(self._sums, state["sums"])
        self._peaks.copy_(state["peaks"])


def _max_abs(gradients: Sequence[Tensor]) -> Tensor:
    """Return the largest absolute entry of each tensor, float64 [num_tensors]."""
    return torch.stack(torch._foreach_norm(list(gradients), math.inf)).double()


def _copy_tensors(destinations: list[Tensor], saved: Sequence[Tensor]) -> None:
    for tensor, source in zip(destinations, saved, strict=True):
        tensor.copy_(source)


ACCUMULATORS: dict[str, Callable[[Sequence[Tensor], int], Accumulator]] = {
    "float32": lambda parameters, terms: Accumulator(parameters),
    "compensated": lambda parameters, terms: CompensatedSum(parameters),
    "float64": lambda parameters, terms: Accumulator(parameters, dtype=torch.float64),
    "int64": lambda parameters, terms: FixedPointSum(parameters, max_terms=terms),
}
"""Factory for each value of `trainer.accumulator`: (parameters, number of micro-batches per update) → accumulator."""
