"""How much curvature the loss has along given directions, compared over kinds of directions.

For n directions v with the Hessian H: Σ v'Hv / n is the mean curvature energy, Σ v'Hv / Σ |v|² the curvature of a unit
step, weighted by length. Random signs have the trace per parameter as the expectation of the latter, so the ratio of
two kinds tells how far the first is aligned with the curved directions.

Letters: n directions, H Hessian.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, stdev


@dataclass(frozen=True, kw_only=True)
class QuadraticForms:
    """Attributes:
    num_directions: n.
    form: Σ v'Hv / n; with its sign.
    form_error: Standard error over the directions; nan for one.
    curvature: Σ v'Hv / Σ |v|²; None where all directions are zero.
    curvature_error: Standard error of that ratio of sums, to first order.
    norm: Σ |v| / n.
    """

    num_directions: int
    form: float
    form_error: float
    curvature: float | None
    curvature_error: float | None
    norm: float


def summarize(forms: Sequence[float], squared_norms: Sequence[float]) -> QuadraticForms:
    """Summarize directions.

    Args:
        forms: v'Hv of each.
        squared_norms: |v|² of each.
    """
    curvature = curvature_error = None
    if mean_square := fmean(squared_norms):
        curvature = fmean(forms) / mean_square
        rests = [form - curvature * square for form, square in zip(forms, squared_norms, strict=True)]
        curvature_error = _standard_error(rests) / mean_square
    return QuadraticForms(
        num_directions=len(forms),
        form=fmean(forms),
        form_error=_standard_error(forms),
        curvature=curvature,
        curvature_error=curvature_error,
        norm=fmean(map(math.sqrt, squared_norms)),
    )


def _standard_error(values: Sequence[float]) -> float:
    return stdev(values) / math.sqrt(len(values)) if len(values) > 1 else math.nan
