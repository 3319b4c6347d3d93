"""Summary statistics of the Hessian quadratic form over a family of directions.

For n directions v and the Hessian H, Σ v'Hv / n is the mean quadratic form, and Σ v'Hv / Σ |v|² is the mean Rayleigh
quotient, weighted by squared norm. For random ±1 directions, this quotient has the expectation tr H / D.
Dividing another family's quotient by this baseline therefore measures how strongly that family aligns with
high-curvature directions.

Notation: n = number of directions, D = number of parameters.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, stdev


@dataclass(frozen=True, kw_only=True)
class QuadraticForms:
    """Summary of v'Hv over a family of directions. The field names are keys in analysis files.

    Attributes:
        num_directions: n.
        form: Σ v'Hv / n, signed.
        form_error: Standard error of `form` across directions; NaN for a single direction.
        curvature: Σ v'Hv / Σ |v|²; None if all directions are zero.
        curvature_error: First-order (delta method) standard error of `curvature`.
        norm: Σ |v| / n.
    """

    num_directions: int
    form: float
    form_error: float
    curvature: float | None
    curvature_error: float | None
    norm: float


def summarize(forms: Sequence[float], squared_norms: Sequence[float]) -> QuadraticForms:
    """Summarize the quadratic forms of a family of directions.

    Args:
        forms: v'Hv for each direction.
        squared_norms: |v|² for each direction.
    """
    curvature = curvature_error = None
    if mean_square := fmean(squared_norms):
        curvature = fmean(forms) / mean_square
        residuals = [form - curvature * square for form, square in zip(forms, squared_norms, strict=True)]
        curvature_error = _standard_error(residuals) / mean_square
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
