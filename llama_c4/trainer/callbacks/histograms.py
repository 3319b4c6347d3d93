"""Count values in bins whose width is a power of two, so that a histogram can widen its bins without an error."""

import math
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

MAX_BINS = 64
_MIN_RELATIVE_WIDTH = 2.0**-20  # TensorBoard's float32 must distinguish the edges
_CHUNK_SIZE = 1 << 18  # bounds the temporary memory


@dataclass
class Histogram:
    """The distribution of all values so far. Its bins depend neither on their order nor on how they were divided.

    Attributes:
        counts: Bin i counts the values x with `x // width == min // width + i`.
        nonfinite: The number of NaNs and infinities. All other attributes describe the finite values.
    """

    counts: list[int] = field(default_factory=list)
    width: float = sys.float_info.min
    min: float = math.inf
    max: float = -math.inf
    sum: float = 0.0
    sum_of_squares: float = 0.0
    nonfinite: int = 0

    def add(self, values: Tensor | np.ndarray) -> None:
        """Count real values of any shape, on their device. Waits for the device."""
        for chunk in _iter_chunks(values):
            finite = chunk
            if not chunk.sum().isfinite():  # much faster than testing each value
                finite = chunk[chunk.isfinite()]
            self.nonfinite += len(chunk) - len(finite)
            if len(finite):
                self._add_finite(finite)

    def _add_finite(self, values: Tensor) -> None:
        statistics = torch.stack([*values.aminmax(), values.sum(), values.square().sum()])
        low, high, total, total_of_squares = statistics.tolist()
        self.sum += total
        self.sum_of_squares += total_of_squares
        self._cover(min(low, self.min), max(high, self.max))

        bins = (values / self.width).floor_()
        if self.width > 1:  # the quotient of a tiny negative value may have underflowed to zero
            bins.masked_fill_((bins == 0) & (values < 0), -1)
        indices = bins.sub_(self.min // self.width).int()
        # Not torch.histc, which counts in floating point and has no deterministic CUDA kernel.
        added = torch.bincount(indices, minlength=len(self.counts)).tolist()
        self.counts = [old + new for old, new in zip(self.counts, added, strict=True)]

    def _cover(self, low: float, high: float) -> None:
        """Extend the range, and merge neighbouring bins until at most `MAX_BINS` cover it."""
        width_for_range = high / (MAX_BINS - 1) - low / (MAX_BINS - 1)  # high - low could overflow
        width_for_precision = max(-low, high) * _MIN_RELATIVE_WIDTH
        _, exponent = math.frexp(max(width_for_range, width_for_precision, sys.float_info.min))
        width = 2.0**exponent

        first_bin = int(low // width)
        counts = [0] * (int(high // width) - first_bin + 1)
        num_doublings = round(exponent - math.log2(self.width))
        for index, count in enumerate(self.counts):
            old_bin = int(self.min // self.width) + index
            counts[(old_bin >> num_doublings) - first_bin] += count

        self.counts = counts
        self.width = width
        self.min = low
        self.max = high


def _iter_chunks(values: Tensor | np.ndarray) -> Iterator[Tensor]:
    """Yield the values as float64 vectors. A sparse tensor includes its zeros, and a masked array omits masked ones."""
    if isinstance(values, Tensor):
        for chunk in values.detach().to_dense().flatten().split(_CHUNK_SIZE):
            yield chunk.double()
        return
    array = np.ma.compressed(values)
    for start in range(0, array.size, _CHUNK_SIZE):
        yield torch.from_numpy(np.array(array[start : start + _CHUNK_SIZE], dtype=np.float64))
