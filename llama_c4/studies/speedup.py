"""Estimate how many times more tokens a baseline needs to reach another recipe's loss. See docs/tuning.md.

Only final losses of complete schedules are used. Where a training curve crosses a loss is biased by the unfinished
learning-rate decay.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import combinations

from llama_c4.config.errors import DataError
from llama_c4.studies.stats.scaling import BUDGET_EXPONENT, MIN_SPACING, Z_95, Normal, TooFewRunsError, is_close
from llama_c4.studies.study import Study

INTERPOLATION_ERROR, EXTRAPOLATION_ERROR = 0.1, 0.2
"""Standard deviation of the model error in ln D*, as a fraction of its distance from the nearer budget."""
MAX_EXTRAPOLATION = 2
"""D* may be this factor outside the baseline's budgets."""


@dataclass(frozen=True)
class Speedup:
    """The tokens that the baseline needs for a recipe's loss, divided by that recipe's tokens.

    Attributes:
        ratio: The estimate; None if there is only a bound, or nothing is known.
        low: Lower end of the approximate 95% confidence interval (CI) or, without `ratio`, a bound on the estimate.
        high: Upper end or bound.
        note: The reason for a missing number, and the runs to add.
    """

    ratio: float | None = None
    low: float | None = None
    high: float | None = None
    note: str = ""

    def __str__(self) -> str:
        if self.ratio:
            text = f"{self.ratio:.2f}x" + (f", 95% CI [{self.low:.2f}, {self.high:.2f}]" if self.low else "")
        else:
            text = f"above {self.low:.2f}x" if self.low else f"below {self.high:.2f}x" if self.high else "unknown"
        return f"{text} ({self.note})" if self.note else text


def estimate_speedup(baseline: Mapping[int, Normal], tokens: int, loss: Normal) -> Speedup:
    """Estimate the speedup D* / D of a recipe with the loss L after D tokens.

    The curve E + B D^-0.4 passes through the baseline's nearest losses L1 > L2, at the budgets D1 < D2. With the
    standard errors s, s1 and s2, and the model error k at the distance d = min |ln(D* / Di)|:

        p = (L1 - L) / (L1 - L2)        D*^-0.4 = (1 - p) D1^-0.4 + p D2^-0.4
        var(ln D*) = g² (s² + (1 - p)² s1² + p² s2²) + (k d)²        g = 2.5 D*^0.4 (D1^-0.4 - D2^-0.4) / (L1 - L2)

    Args:
        baseline: Tokens → the baseline's mean loss and its standard error, in nats per token.

    Raises:
        TooFewRunsError: The baseline has no two budgets that are far enough apart.
    """
    pairs = [(d1, d2) for d1, d2 in combinations(sorted(baseline), 2) if d2 / d1 >= MIN_SPACING]
    if not pairs:
        raise TooFewRunsError(
            f"a speedup needs the baseline at two token budgets at least {MIN_SPACING}x apart. Add baseline runs with "
            f"{2 * max(baseline, default=tokens):,} tokens."
        )
    d1, d2 = min(pairs, key=lambda pair: sum(abs(baseline[budget].mean - loss.mean) for budget in pair))
    short, long = baseline[d1], baseline[d2]
    if (decrease := short.mean - long.mean) <= Z_95 * max(math.hypot(short.sd, long.sd), loss.sd):
        return Speedup(note=f"the baseline's gain from {d1:,} to {d2:,} tokens is within the noise; add seeds")
    p, x1, x2 = (short.mean - loss.mean) / decrease, d1**-BUDGET_EXPONENT, d2**-BUDGET_EXPONENT
    x = (1 - p) * x1 + p * x2
    needed = x ** (-1 / BUDGET_EXPONENT) if x > 0 else math.inf
    if needed > (most := d2 * MAX_EXTRAPOLATION):
        return Speedup(low=most / tokens, note=f"for an estimate, add baseline runs with {most:,} tokens")
    if needed < (least := d1 // MAX_EXTRAPOLATION):
        return Speedup(high=least / tokens, note=f"for an estimate, add baseline runs with {least:,} tokens")
    seed_error = (x1 - x2) / (BUDGET_EXPONENT * x * decrease) * math.hypot(loss.sd, (1 - p) * short.sd, p * long.sd)
    distance = min(abs(math.log(needed / budget)) for budget in (d1, d2))
    model_error = distance * (INTERPOLATION_ERROR if 0 <= p <= 1 else EXTRAPOLATION_ERROR)
    low, high = Normal(math.log(needed / tokens), math.hypot(seed_error, model_error)).interval
    return Speedup(needed / tokens, math.exp(low), math.exp(high))


def estimate_speedups(study: Study, baseline_labels: Collection[str]) -> dict[str, Speedup]:
    """Estimate the speedup of every other recipe of a study of runs. At each budget, the best baseline recipe counts.

    Raises:
        DataError: The baseline has several model sizes, or too few budgets.
    """
    runs = {recipe.label: recipe.runs[0] for recipe in study.best_first}
    sizes = sorted({runs[label].num_parameters or 0 for label in baseline_labels} - {0})
    if sizes and not is_close(sizes[0], sizes[-1]):
        raise DataError(f"the baseline has {sizes[0]:,} to {sizes[-1]:,} parameters. Compare one model size at a time.")
    # The half-widths come from Student's t, so a variance from few seeds widens the interval.
    results = {
        label: (tokens, Normal(entry.loss, study.half_widths.get(label, 0.0) / Z_95))
        for label, entry in study.entries.items()
        if (tokens := runs[label].total_targets)
    }
    baseline = dict(result for label, result in reversed(results.items()) if label in baseline_labels)
    speedups = {label: Speedup(note="a run diverged") for label in runs if label not in baseline_labels}
    for label in (label for label in results if label in speedups):
        speedups[label] = speedup = estimate_speedup(baseline, *results[label])
        if speedup.ratio and study.seed_variance is None:
            speedups[label] = Speedup(speedup.ratio, note="for a CI, add seeds or pass --noise")
    return speedups
