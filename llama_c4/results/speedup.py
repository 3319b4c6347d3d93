"""Estimate how many times more tokens a baseline needs to reach another recipe's loss. See docs/tuning.md.

Only final losses of complete schedules are used. Where a training curve crosses a loss is biased by the unfinished
learning-rate decay.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import combinations, pairwise
from statistics import fmean, stdev

from llama_c4.config.errors import DataError
from llama_c4.results.document import Interval
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.scaling.observations import BUDGET_KEYS
from llama_c4.results.stats.distributions import DEFAULT_CONFIDENCE, t_quantile
from llama_c4.results.stats.multiple_comparisons import Contrast
from llama_c4.results.stats.scaling import BUDGET_EXPONENT, MIN_SPACING, Z_95, Normal, TooFewRunsError, is_close
from llama_c4.results.stats.t_tests import compare_means

INTERPOLATION_ERROR, EXTRAPOLATION_ERROR = 0.1, 0.2
"""Standard deviation of the model error in ln D*, as a fraction of its distance from the nearer budget."""
MAX_EXTRAPOLATION = 2
"""D* may be this factor outside the baseline's budgets."""


@dataclass(frozen=True)
class Speedup:
    """The tokens or the time that the baseline needs for a recipe's loss, divided by that recipe's.

    Attributes:
        ratio: The estimate; None if there is only a bound, or nothing is known.
        low: Lower end of the approximate confidence interval (CI) or, without `ratio`, a one-sided bound.
        high: Upper end or bound.
        note: The reason for a missing number, and the runs to add.
        confidence: The level of the CI.
        reason: Only the reason in `note`, if that has both.
    """

    ratio: float | None = None
    low: float | None = None
    high: float | None = None
    note: str = ""
    confidence: float = DEFAULT_CONFIDENCE
    reason: str = ""

    def scale(self, factor: float) -> Speedup:
        """Multiply the estimate and its bounds."""
        ratio, low, high = (value and value * factor for value in (self.ratio, self.low, self.high))
        return replace(self, ratio=ratio, low=low, high=high)

    def __str__(self) -> str:
        if self.ratio:
            text = f"{self.ratio:.2f}x"
            if self.low and self.high:
                text += f", {self.confidence:.0%} CI {Interval(self.low, self.high, '.2f', no_effect=1.0)}"
        elif self.low:
            text = f"above {self.low:.2f}x"
        elif self.high:
            text = f"below {self.high:.2f}x"
        else:
            text = "unknown"
        return f"{text} ({self.note})" if self.note else text


def estimate_speedup(
    baseline: Mapping[int, Normal],
    tokens: int,
    loss: Normal,
    *,
    confidence: float = DEFAULT_CONFIDENCE,
    noise_advice: str = "add seeds",
) -> Speedup:
    """Estimate the speedup D* / D of a recipe with the loss L after D tokens.

    The curve E + B D^-0.4 passes through the baseline's nearest losses L1 > L2, at the budgets D1 < D2. With the
    standard errors s, s1 and s2, and the model error k at the distance d = min |ln(D* / Di)|:

        p = (L1 - L) / (L1 - L2)        D*^-0.4 = (1 - p) D1^-0.4 + p D2^-0.4
        var(ln D*) = g² (s² + (1 - p)² s1² + p² s2²) + (k d)²        g = 2.5 D*^0.4 (D1^-0.4 - D2^-0.4) / (L1 - L2)

    If D* is too far outside the two budgets, the result is only the inner end of the CI at that limit.

    Args:
        baseline: Tokens → the baseline's mean loss and its standard error, in nats per token.
        noise_advice: What to recommend if the errors are as large as the baseline's gain between the two budgets.

    Raises:
        TooFewRunsError: The baseline has no two budgets that are far enough apart.
    """
    pairs = [(d1, d2) for d1, d2 in combinations(sorted(baseline), 2) if d2 / d1 >= MIN_SPACING]
    if not pairs:
        raise TooFewRunsError(
            f"a speedup needs the baseline at two token budgets at least {MIN_SPACING}x apart. Add baseline runs with "
            f"{2 * max(baseline, default=tokens):,} tokens."
        )

    loss_gaps = {budget: abs(budget_loss.mean - loss.mean) for budget, budget_loss in baseline.items()}
    d1, d2 = min(pairs, key=lambda pair: loss_gaps[pair[0]] + loss_gaps[pair[1]])
    short, long = baseline[d1], baseline[d2]
    z = _compute_z(confidence)
    decrease = short.mean - long.mean
    if decrease <= 0:
        return Speedup(note=f"the baseline's loss does not fall from {d1:,} to {d2:,} tokens")
    if decrease <= z * max(math.hypot(short.sd, long.sd), loss.sd):
        reason = "this comparison is too uncertain relative to the baseline's gain from more tokens"
        return Speedup(note=f"{reason}; {noise_advice}", reason=reason)

    # The baseline's loss is linear in x = D^-0.4.
    x1 = d1**-BUDGET_EXPONENT
    x2 = d2**-BUDGET_EXPONENT
    p = (short.mean - loss.mean) / decrease
    x = (1 - p) * x1 + p * x2
    extrapolated = x ** (-1 / BUDGET_EXPONENT) if x > 0 else math.inf
    needed = min(max(extrapolated, d1 // MAX_EXTRAPOLATION), d2 * MAX_EXTRAPOLATION)
    if needed != extrapolated:  # the errors are those at the end of the trusted range
        x = needed**-BUDGET_EXPONENT
        p = (x1 - x) / (x1 - x2)

    g = (x1 - x2) / (BUDGET_EXPONENT * x * decrease)  # |d ln D* / dL|
    seed_error = g * math.hypot(loss.sd, (1 - p) * short.sd, p * long.sd)
    distance = min(abs(math.log(needed / budget)) for budget in (d1, d2))
    model_error = distance * (INTERPOLATION_ERROR if 0 <= p <= 1 else EXTRAPOLATION_ERROR)
    log_ratio = math.log(needed / tokens)
    half_width = z * math.hypot(seed_error, model_error)
    low = math.exp(log_ratio - half_width)
    high = math.exp(log_ratio + half_width)

    if needed == extrapolated:
        return Speedup(needed / tokens, low, high, confidence=confidence)
    note = f"for an estimate, add baseline runs with {needed:,} tokens"
    if extrapolated > needed:
        return Speedup(low=low, note=note, confidence=confidence)
    return Speedup(high=high, note=note, confidence=confidence)


def estimate_speedup_from_contrast(
    baseline: Mapping[int, Collection[float]], tokens: int, losses: Collection[float], contrast: Contrast
) -> Speedup:
    """Estimate a speedup with the error of a loss difference, so that the two intervals agree near zero.

    Each mean of the contrast's n seeds gets half of its variance. At another budget with m < n runs, the seeds' part of
    that variance is n / m times larger. It is at least the baseline's unpaired variance of a mean of m, because the
    effect of a seed does not cancel between different sets of seeds. See `estimate_speedup`.

    Args:
        baseline: Tokens → the baseline's finite losses, one per seed.
        losses: The recipe's losses after `tokens`.
        contrast: The test of the recipe against the baseline.
    """
    scale = _compute_z(contrast.confidence) * math.sqrt(2)
    seed_error = contrast.seed_half_width / scale
    tuning_error = contrast.tuning_half_width / scale

    means = {}
    for budget, runs in baseline.items():
        error = seed_error
        if budget != tokens:
            error *= math.sqrt(max(1, len(losses) / len(runs)))
            error = max(error, _estimate_unpaired_error(runs, baseline.values()))
        means[budget] = Normal(fmean(runs), math.hypot(error, tuning_error))

    loss = Normal(fmean(losses), math.hypot(seed_error, tuning_error))
    advice = "more seeds would help little" if tuning_error > seed_error else "add seeds"
    return estimate_speedup(means, tokens, loss, confidence=contrast.confidence, noise_advice=advice)


def _estimate_unpaired_error(runs: Collection[float], budgets: Iterable[Collection[float]]) -> float:
    """Estimate the standard error of a budget's mean loss. A single run borrows the sd of the most repeated budget."""
    sample = runs if len(runs) > 1 else max(budgets, key=len)
    if len(sample) == 1:
        return 0.0
    return stdev(sample) / math.sqrt(len(runs))


def convert_to_time(speedup: Speedup, baseline_seconds: Collection[float], seconds: Collection[float]) -> Speedup:
    """Convert a speedup in tokens S to a speedup in training time, S t_baseline / t.

    The baseline's time is taken to be proportional to its tokens. On the log scale, the half-width is the root sum of
    squares of that of S and that of the ratio of the mean times (delta method, with Welch's degrees of freedom). It
    covers the variation between these runs, but nothing that slows all runs of one recipe. A bound is only scaled.

    Args:
        baseline_seconds: The training time of each of the baseline's runs with the recipe's number of tokens.
        seconds: The training time of each of the recipe's runs, on the same hardware.
    """
    scaled = speedup.scale(fmean(baseline_seconds) / fmean(seconds))
    ratio, low, high = scaled.ratio, scaled.low, scaled.high
    timing = compare_means(_divide_by_mean(baseline_seconds), _divide_by_mean(seconds), are_pairs=False)
    if ratio and high and timing is not None:
        half_width = math.hypot(math.log(high / ratio), timing.half_width(speedup.confidence))
        low = ratio * math.exp(-half_width)
        high = ratio * math.exp(half_width)
    return Speedup(ratio, low, high, confidence=speedup.confidence)


def _divide_by_mean(values: Collection[float]) -> dict[int, float]:
    mean = fmean(values)
    return {index: value / mean for index, value in enumerate(values)}


def _compute_z(confidence: float) -> float:
    return Z_95 if confidence == DEFAULT_CONFIDENCE else t_quantile((1 + confidence) / 2, math.inf)


def estimate_speedups(recipe_set: RecipeSet, baseline_labels: Collection[str]) -> dict[str, Speedup]:
    """Estimate the speedup of every other recipe of a set with runs. At each budget, the best baseline recipe counts.

    Raises:
        DataError: The baseline has several model sizes, or too few budgets.
    """
    runs = {recipe.label: recipe.runs[0] for recipe in recipe_set.best_first}
    sizes = sorted({runs[label].num_parameters or 0 for label in baseline_labels} - {0})
    if sizes and not is_close(sizes[0], sizes[-1]):
        raise DataError(f"the baseline has {sizes[0]:,} to {sizes[-1]:,} parameters. Compare one model size at a time.")

    budgets = {}
    for label in recipe_set.entries:
        if tokens := runs[label].total_targets:
            budgets[label] = tokens
    # The entries are sorted best first, so in reverse the best recipe of a budget overwrites the others.
    references = {tokens: label for label, tokens in reversed(budgets.items()) if label in baseline_labels}
    baseline_losses = {tokens: recipe_set.losses[label].values() for tokens, label in references.items()}

    # The loop replaces this note for the ranked recipes.
    speedups = {label: Speedup(note="a run diverged") for label in runs if label not in baseline_labels}
    for label, tokens in budgets.items():
        if label in baseline_labels:
            continue
        losses = recipe_set.losses[label].values()
        contrast = _contrast_with_baseline(recipe_set, references, label, tokens) if references else None
        if contrast is not None:
            speedups[label] = estimate_speedup_from_contrast(baseline_losses, tokens, losses, contrast)
            continue
        means = {budget: Normal(fmean(values), 0.0) for budget, values in baseline_losses.items()}
        speedup = estimate_speedup(means, tokens, Normal(fmean(losses), 0.0))
        if speedup.ratio:
            speedup = Speedup(speedup.ratio, note="for a CI, add seeds or pass --noise")
        speedups[label] = speedup

    if _is_baseline_ambiguous(recipe_set, baseline_labels):
        against = "against " + " and ".join(references[tokens] for tokens in sorted(references))
        for label in budgets.keys() & speedups.keys():
            notes = filter(None, [against, speedups[label].note])
            speedups[label] = replace(speedups[label], note="; ".join(notes))
    return speedups


def _is_baseline_ambiguous(recipe_set: RecipeSet, baseline_labels: Collection[str]) -> bool:
    """Check whether the baseline varies a setting besides its budget, which other recipes may not have tuned."""
    design = recipe_set.design
    if design.is_full_grid or any(run.study_role for run in recipe_set.runs):
        return False
    ranked = [label for label in recipe_set.entries if label in baseline_labels]
    return any(set(design.list_differences(a, b)) - set(BUDGET_KEYS) for a, b in pairwise(ranked))


def _contrast_with_baseline(
    recipe_set: RecipeSet, references: Mapping[int, str], label: str, tokens: int
) -> Contrast | None:
    """Test a recipe against the baseline's nearest budget. Other budgets count only if these give no variance."""
    nearest = min(references, key=lambda budget: abs(math.log(budget / tokens)))
    recipes = [recipe for recipe in recipe_set.recipes if recipe.runs[0].total_targets in (tokens, nearest)]
    reference = references[nearest]
    return replace(recipe_set, recipes=recipes).contrast(reference, label) or recipe_set.contrast(reference, label)
