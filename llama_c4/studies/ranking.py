"""Rank configurations by their mean loss across seeds, and test each against the best.

In names and output, `recipe` means a configuration apart from its seeds, and `noise` means seed variance. A study is a
set of runs with comparable losses.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from statistics import fmean
from typing import Any

from llama_c4.config.errors import DataError
from llama_c4.config.formatting import format_count
from llama_c4.metrics import formatting
from llama_c4.results.run_summary import SEED_KEY
from llama_c4.stats.distributions import t_quantile
from llama_c4.stats.multiple_comparisons import Contrast, compute_selection_bias, contrast_with_best, order_by_mean
from llama_c4.stats.seed_variance import (
    NEAR_BEST_MARGIN,
    Losses,
    SeedVariance,
    estimate_moderated_variance,
    select_non_diverged_recipes,
)
from llama_c4.stats.t_tests import (
    DEFAULT_TIE_MARGIN,
    Difference,
    compare_means,
    drop_identical_runs,
    max_sd_for_significance,
)
from llama_c4.studies.diagnostics import find_outliers
from llama_c4.studies.method_descriptions import advise_seeds, describe_noise, format_interval
from llama_c4.studies.table_formats import format_p

MAX_LISTED_RECIPES = 5
"""Maximum number of configurations named in a sentence. The rest are summarized as a count."""
CAPTION = (
    "Mean loss across seeds ± the half-width of its 95% confidence interval (CI), in nats per token. Δ loss: the "
    "difference from the lowest mean, with its 95% CI and p-value, adjusted for all pairs of recipes. A recipe may be "
    "the best unless it is significantly worse."
)
"""Caption of a ranking table."""


@dataclass(frozen=True)
class RankingEntry:
    """A ranked configuration. The field names are JSON keys; losses are in nats per token, and None means unknown.

    Attributes:
        seeds: Number of runs.
        loss: Mean loss.
        reach: Half-width of the mean's 95% confidence interval (CI).
        behind: Loss difference from the best configuration. If the test is paired, it uses only the shared seeds.
        behind_low: Lower bound of the simultaneous 95% CI of that difference.
        behind_high: Upper bound of that CI.
        may_be_best: Whether the configuration is not significantly worse than the best configuration.
        test: Name of the test against the best configuration.
        df: Degrees of freedom of the test; None if infinite.
        p: Adjusted p-value of the test.
    """

    recipe: str
    seeds: int
    loss: float
    reach: float | None = None
    behind: float = 0.0
    behind_low: float | None = None
    behind_high: float | None = None
    may_be_best: bool | None = None
    test: str | None = None
    df: float | None = None
    p: float | None = None


@dataclass(frozen=True)
class Ranking:
    """The configurations of a study that have only finite losses, lowest mean first.

    Attributes:
        noise: The seed variance estimate, if available.
        noise_source: Name of the other study that supplied `noise`, if any.
        is_pair: Whether there are exactly two configurations and their test uses only their runs, ignoring `noise`.
        paired: True or False if paired or unpaired tests were requested.
        contrasts: Configuration → its test against the best configuration.
    """

    entries: Sequence[RankingEntry]
    losses: Losses
    noise: SeedVariance | None
    noise_source: str = ""
    is_pair: bool = False
    paired: bool | None = None
    contrasts: Mapping[str, Contrast] = field(default_factory=dict)

    @property
    def contenders(self) -> list[str]:
        """Configurations that are not significantly worse than the best configuration."""
        return [entry.recipe for entry in self.entries[1:] if entry.may_be_best]

    def rows(self) -> list[dict[str, Any]]:
        """Convert the entries to dicts."""
        return [asdict(entry) for entry in self.entries]

    @property
    def selection_bias(self) -> float:
        """The expected amount by which the lowest mean is too low, if all configurations are equally good."""
        return (
            compute_selection_bias(len(self.entries), self.entries[0].seeds, self.noise.independent_sd)
            if self.noise
            else 0.0
        )

    @property
    def runner_up_difference(self) -> Difference | None:
        """The second-best configuration's loss minus the best configuration's loss; None if there is no test."""
        contrast = self.contrast(self.entries[0].recipe, self.entries[1].recipe) if len(self.entries) > 1 else None
        return contrast.difference if contrast else None

    def contrast(self, a: str, b: str) -> Contrast | None:
        """Test the loss of configuration `b` minus the loss of configuration `a`, with the ranking's method and
        adjustment.
        """
        diff = compare_means(
            self.losses[a], self.losses[b], None if self.is_pair else self.noise, are_pairs=self.paired
        )
        return Contrast(diff, len(self.entries)) if diff else None


def rank_recipes(
    losses: Losses,
    fallback_noise: tuple[SeedVariance, str] | None = None,
    *,
    known_noise: SeedVariance | None = None,
    paired: bool | None = None,
) -> Ranking:
    """Rank configurations by mean loss.

    Args:
        losses: Configuration → seed → final loss.
        fallback_noise: Another study's variance estimate and name, used if no configuration has several seeds.
        known_noise: A variance estimate that replaces the study's.
        paired: Force paired (True) or unpaired (False) tests; None chooses per test.

    Raises:
        DataError: Paired tests were requested without shared seeds.
    """
    finite_losses, names = select_non_diverged_recipes(losses), order_by_mean(losses)
    if paired:
        for name in names[1:]:
            check_pairs(finite_losses, names[0], name)
    noise, noise_source = known_noise or estimate_moderated_variance(finite_losses), ""
    if noise is None and fallback_noise is not None:
        noise, noise_source = fallback_noise
    means = {name: fmean(finite_losses[name].values()) for name in names}
    entries = [
        RankingEntry(name, len(finite_losses[name]), means[name], behind=means[name] - means[names[0]])
        for name in names
    ]
    if noise is None:
        return Ranking(entries, finite_losses, None)
    is_pair = len(names) == 2 and not known_noise and not noise_source
    contrasts = contrast_with_best(finite_losses, None if is_pair else noise, paired=paired)
    for index, entry in enumerate(entries):
        runs, contrast = drop_identical_runs(finite_losses[entry.recipe], noise), contrasts.get(entry.recipe)
        variance, df = noise.variance(runs.values())
        entry_with_ci = replace(entry, reach=t_quantile(0.975, df) * math.sqrt(variance / len(runs)), may_be_best=True)
        if contrast is None:
            entries[index] = entry_with_ci if index else replace(entry_with_ci, behind_low=0.0, behind_high=0.0)
            continue
        diff, (low, high) = contrast.difference, contrast.interval
        if len(runs) == 1 and entry.behind > NEAR_BEST_MARGIN and low > 0 and not known_noise:
            # The shared variance does not apply far from the best loss, so report no CI for this single run.
            entries[index] = replace(entry, may_be_best=False)
            del contrasts[entry.recipe]
            continue
        entries[index] = replace(
            entry_with_ci,
            behind=diff.mean,
            behind_low=low,
            behind_high=high,
            may_be_best=low <= 0,
            test=diff.test,
            df=diff.freedom if math.isfinite(diff.freedom) else None,
            p=contrast.p,
        )
    return Ranking(entries, finite_losses, noise, noise_source, is_pair, paired, contrasts)


def check_pairs(losses: Losses, a: str, b: str) -> None:
    """Raise a DataError unless two configurations share enough seeds for a paired test."""
    if (pairs := len(losses[a].keys() & losses[b].keys())) < 2:
        raise DataError(
            f"--paired: {a!r} and {b!r} have {format_count(pairs, 'pair')} of finished runs with the same seed "
            "and data order; expected at least 2. Run both on the same seeds, or remove --paired."
        )


# --- formatting -------------------------------------------------------------------------------------------------------


def format_loss_with_ci(entry: RankingEntry | None, *, digits: int = 4) -> str:
    """Format the mean loss and its CI half-width: `3.5644 ± 0.0041`."""
    if entry is None:
        return formatting.MISSING_VALUE_TEXT
    return f"{entry.loss:.{digits}f}" + ("" if entry.reach is None else f" ± {entry.reach:.4f}")


def format_gap_to_best(entry: RankingEntry | None) -> str:
    """Format the difference from the lowest mean: `+0.0037 [-0.0043, +0.0118], p = 0.41`."""
    if entry is None or not entry.behind:
        return formatting.MISSING_VALUE_TEXT
    if entry.behind_low is None or entry.behind_high is None or entry.p is None:
        return f"{entry.behind:+.4f}"
    return f"{entry.behind:+.4f} {format_interval((entry.behind_low, entry.behind_high))}, {format_p(entry.p)}"


def format_names(names: Sequence[str]) -> str:
    """Join names for a sentence, truncating a long list with `and N more`."""
    remainder = [f"{len(names) - MAX_LISTED_RECIPES + 1} more"] if len(names) > MAX_LISTED_RECIPES else []
    parts = [*names[: MAX_LISTED_RECIPES - len(remainder)], *remainder]
    return " and ".join(filter(None, [", ".join(parts[:-1]), *parts[-1:]]))


def summarize_ranking(ranking: Ranking) -> list[str]:
    """Summarize a ranking in sentences; a single configuration gives none."""
    if len(ranking.entries) < 2:
        return []
    (best, second), noise = ranking.entries[:2], ranking.noise
    if noise is None:
        largest_sd = max_sd_for_significance(second.behind, best.seeds, second.seeds)
        return [
            "No significance test: no recipe has two finished seeds with different losses. Rerun the best recipes "
            f"with {SEED_KEY}={_suggest_new_seeds(ranking.losses)}.",
            f"{best.recipe} is {second.behind:.4f} lower than the next, which would be significant if the sd across "
            f"seeds were known to be less than {largest_sd:.4f}.",
        ]
    sentences = [f"{best.recipe} is significantly better than all other ranked recipes."]
    if contenders := ranking.contenders:
        sentences = [f"{best.recipe} has the lowest mean; not significantly worse: {format_names(contenders)}."]
        sentences.append(f"For {best.recipe} and {contenders[0]}, {advise_on_contender(ranking)}.")
    sentences.append(
        f"The lowest of {len(ranking.entries)} means has a selection bias of about {ranking.selection_bias:.4f} "
        "if all recipes are equal: rerun it on new seeds before reporting it."
    )
    return [*sentences, format_seed_variance(noise, ranking.noise_source)]


def advise_on_contender(ranking: Ranking) -> str:
    """Recommend how to decide between the best configuration and the next best that is not significantly worse."""
    best, contender = ranking.entries[0].recipe, ranking.contenders[0]
    contrast = ranking.contrasts.get(contender)
    if contrast is None or find_outliers(ranking.losses, ranking.noise).keys() & {best, contender}:
        return "inspect the runs with outlying or identical losses before adding seeds"
    if max(map(abs, contrast.interval)) <= DEFAULT_TIE_MARGIN:
        return f"choose either: they are equivalent within {DEFAULT_TIE_MARGIN:g}"
    return advise_seeds(
        contrast.difference, min(len(ranking.losses[best]), len(ranking.losses[contender])), DEFAULT_TIE_MARGIN
    )


def format_seed_variance(noise: SeedVariance, source: str = "") -> str:
    """State the standard deviation across seeds and its origin."""
    return f"The sd across seeds is {describe_noise(noise, source and f'of {source}')}."


def _suggest_new_seeds(losses: Losses) -> str:
    """Format two unused seeds as a comma-separated list."""
    used: Iterable[Any] = (seed for runs in losses.values() for seed in runs)
    last = max((seed for seed in used if isinstance(seed, int)), default=0)
    return f"{last + 1},{last + 2}"
