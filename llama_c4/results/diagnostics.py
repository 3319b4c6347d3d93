"""Warn about losses that undermine a significance test.

The checks cover failed runs (the loss is not finite), identical losses, rounding, outliers, and a standard deviation
across seeds (`--noise`) that contradicts the data.
"""

import math
from collections.abc import Iterator
from statistics import fmean, median
from typing import Any

from llama_c4.results.stats.distributions import f_tail, t_tail
from llama_c4.results.stats.multiple_comparisons import order_by_mean
from llama_c4.results.stats.seed_variance import (
    NEAR_BEST_MARGIN,
    PRETEST_LEVEL,
    Losses,
    SeedVariance,
    Variance,
    sample_variance,
)
from llama_c4.results.stats.t_tests import Runs, infer_rounding_step

_UNROUNDED_STEP = 1e-6
"""Below this step, two losses are unlikely to be equal by chance."""
MAX_WARNINGS = 3
"""Maximum number of warnings of each kind. Any others are summarized as a count."""


def drop_failed_runs(losses: Losses) -> dict[str, dict[Any, float]]:
    """Drop failed runs, then drop recipes that have no runs left."""
    finite_losses = {}
    for name, runs in losses.items():
        finished = {seed: loss for seed, loss in runs.items() if math.isfinite(loss)}
        if finished:
            finite_losses[name] = finished
    return finite_losses


def format_seed(seed: Any) -> str:
    """Format a seed: `42`, or `42/7` if initialization and data order have separate seeds."""
    return "/".join(map(format_seed, seed)) if isinstance(seed, tuple) else str(seed)


def find_outliers(losses: Losses, seed_variance: SeedVariance | None) -> dict[str, Any]:
    """Map each recipe that has an outlying run to the seed of that run, lowest mean first.

    The run furthest from each recipe's median is tested by its externally studentized residual, at `PRETEST_LEVEL` with
    a Bonferroni correction for all runs. The test uses the variance of the recipe's other runs or the variance
    estimated from all recipes, whichever is larger.
    """
    losses = {name: runs for name, runs in drop_failed_runs(losses).items() if len(set(runs.values())) > 1}
    samples = {name: sample_variance(runs.values()) for name, runs in losses.items()}
    total_squares = sum(sample.value * sample.df for sample in samples.values())
    total_df = sum(sample.df for sample in samples.values())
    num_runs = sum(len(runs) for runs in losses.values())
    best_median = min((median(runs.values()) for runs in losses.values()), default=0.0)
    cutoff = best_median + NEAR_BEST_MARGIN

    outliers = {}
    for name in order_by_mean(losses):
        runs = losses[name]
        if len(runs) < 3:
            continue
        center = median(runs.values())
        suspect = max(runs, key=lambda seed: abs(runs[seed] - center))
        other_losses = [loss for seed, loss in runs.items() if seed != suspect]
        other_variance = sample_variance(other_losses)

        # Pool the variance of all runs except the suspect.
        squares = total_squares - samples[name].value * samples[name].df + other_variance.value * other_variance.df
        shared_variance = Variance(squares / (total_df - 1), total_df - 1)
        if center > cutoff:
            shared_variance = other_variance  # recipes far from the best often vary much more
        elif seed_variance is not None and seed_variance.num_recipes > 2:
            # Unstable recipes would inflate a pooled variance and mask the outlier, so use the median variance.
            # A median is about half as efficient as a mean, hence half the degrees of freedom.
            shared_variance = Variance(seed_variance.sd**2, seed_variance.df / 2)

        rounding_variance = infer_rounding_step(runs.values()) ** 2 / 12
        variance = max(other_variance.value, shared_variance.value, rounding_variance)
        standard_error = math.sqrt(variance * (1 + 1 / len(other_losses)))
        t = (runs[suspect] - fmean(other_losses)) / standard_error
        if t_tail(t, shared_variance.df) * num_runs < PRETEST_LEVEL:
            outliers[name] = suspect
    return outliers


def check_losses(losses: Losses, seed_variance: SeedVariance | None, *, is_mean: bool = False) -> list[str]:
    """List the warnings about a set of losses.

    Args:
        losses: Recipe → seed → final loss.
        seed_variance: The estimate that the tests use, if any.
        is_mean: Whether each recipe's losses are copies of its mean, because individual runs are unknown.
    """
    losses = {name or "the recipe": runs for name, runs in losses.items()}
    finite = drop_failed_runs(losses)
    checks = {"failed runs": _check_failed_runs(losses, finite)}
    if not is_mean:
        checks["identical losses"] = _check_identical_losses(finite)
        checks["an outlier"] = _check_outliers(finite, seed_variance)
        checks["a larger sd than given"] = _check_given_sd(finite, seed_variance)

    warnings = []
    for problem, check in checks.items():
        messages = list(check)
        warnings += messages[:MAX_WARNINGS]
        if len(messages) > MAX_WARNINGS:
            warnings.append(f"other recipes with {problem}: {len(messages) - MAX_WARNINGS:,}")

    step = infer_rounding_step(loss for runs in finite.values() for loss in runs.values())
    if finite and seed_variance is not None and step > seed_variance.sd:
        warnings.append(
            f"losses appear rounded to {step:g}, more than the sd across seeds, so differences can be off by {step:g} "
            "beyond their CI. Use more decimals"
        )
    return warnings


def have_identical_losses(a: Runs, b: Runs) -> bool:
    """Check whether two recipes have the same loss on every shared seed, and not by the chance of one rounded value."""
    seeds = a.keys() & b.keys()
    if not seeds or any(a[seed] != b[seed] for seed in seeds):
        return False
    losses = {a[seed] for seed in seeds}
    return len(losses) > 1 or infer_rounding_step(losses) < _UNROUNDED_STEP


def _check_failed_runs(losses: Losses, finite: Losses) -> Iterator[str]:
    for name, runs in losses.items():
        num_failed = len(runs) - len(finite.get(name, ()))
        if num_failed:
            text = f"{name}: {num_failed} of {len(runs)} runs diverged or failed ({num_failed / len(runs):.0%})"
            if name in finite:
                text += f". The mean of its finished runs, {fmean(finite[name].values()):.4f}, is optimistic"
            yield text


def _check_identical_losses(losses: Losses) -> Iterator[str]:
    for name, runs in losses.items():
        values = set(runs.values())
        if len(runs) > 1 and len(values) == 1:
            yield (
                f"{name}: all {len(runs)} seeds have the identical loss {values.pop()}, which gives no variance. "
                "Check that the seed was applied and that the losses are not rounded"
            )


def _check_outliers(losses: Losses, seed_variance: SeedVariance | None) -> Iterator[str]:
    for name, seed in find_outliers(losses, seed_variance).items():
        runs = losses[name]
        yield (
            f"{name}: seed {format_seed(seed)} is an outlier (loss {runs[seed]:.4f}, median "
            f"{median(runs.values()):.4f}). It was not removed; inspect that run before adding seeds"
        )


def _check_given_sd(losses: Losses, given: SeedVariance | None) -> Iterator[str]:
    if given is None or math.isfinite(given.df):  # `--noise` has infinite degrees of freedom
        return
    for name, runs in losses.items():
        variance, df = sample_variance(runs.values())
        if not df:
            continue
        p_value = f_tail(variance / given.sd**2, df, math.inf)
        if p_value * len(losses) < PRETEST_LEVEL:  # Bonferroni correction
            yield f"{name}: its sd {math.sqrt(variance):.4f} contradicts --noise={given.sd:g}, so its CI is too narrow"
