"""Describe a study's ranking in sentences and table cells. A recipe is a configuration apart from its seeds."""

from __future__ import annotations

from collections.abc import Sequence

from llama_c4.storage.metrics import formatting
from llama_c4.studies.diagnostics import find_outliers
from llama_c4.studies.method_descriptions import advise_seeds, describe_noise, format_interval
from llama_c4.studies.results.run_summary import SEED_KEY
from llama_c4.studies.stats.t_tests import DEFAULT_TIE_MARGIN, max_sd_for_significance
from llama_c4.studies.study import RankingEntry, Study
from llama_c4.studies.table_formats import format_p

MAX_LISTED_NAMES = 5
"""Maximum number of names in a sentence. The rest are summarized as a count."""
CAPTION = (
    "Mean loss across seeds ± the half-width of its 95% confidence interval (CI), in nats per token. Δ loss: the "
    "difference from the lowest mean, with its 95% CI and p-value, adjusted for all pairs of recipes. A recipe may be "
    "the best unless it is significantly worse."
)
"""Caption of a ranking table."""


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


def format_list(names: Sequence[str]) -> str:
    """Join names for a sentence, truncating a long list with `and N more`."""
    remainder = f" and {len(names) - MAX_LISTED_NAMES} more" if len(names) > MAX_LISTED_NAMES else ""
    return ", ".join(names[:MAX_LISTED_NAMES]) + remainder


def summarize_ranking(study: Study) -> list[str]:
    """Summarize a ranking in sentences; a single configuration gives none."""
    if len(study.ranking) < 2:
        return []
    best, second = study.ranking[:2]
    if study.noise is None:
        last = max((seed for runs in study.losses.values() for seed in runs if isinstance(seed, int)), default=0)
        largest_sd = max_sd_for_significance(second.behind, best.seeds, second.seeds)
        return [
            "No significance test: no recipe has two finished seeds with different losses. Rerun the best recipes "
            f"with {SEED_KEY}={last + 1},{last + 2}.",
            f"{best.recipe} is {second.behind:.4f} lower than the next, which would be significant if the sd across "
            f"seeds were known to be less than {largest_sd:.4f}.",
        ]
    sentences = [f"{best.recipe} is significantly better than all other ranked recipes."]
    if contenders := study.contenders:
        sentences = [f"{best.recipe} has the lowest mean; not significantly worse: {format_list(contenders)}."]
        sentences.append(f"For {best.recipe} and {contenders[0]}, {advise_on_contender(study)}.")
    sentences.append(
        f"The lowest of {len(study.ranking)} means has a selection bias of about {study.selection_bias:.4f} "
        "if all recipes are equal: rerun it on new seeds before reporting it."
    )
    return [*sentences, format_seed_variance(study)]


def advise_on_contender(study: Study) -> str:
    """Recommend how to decide between the best configuration and the next best that is not significantly worse."""
    best, contender = study.ranking[0].recipe, study.contenders[0]
    contrast = study.contrasts.get(contender)
    if contrast is None or find_outliers(study.samples, study.noise).keys() & {best, contender}:
        return "inspect the runs with outlying or identical losses before adding seeds"
    if study.verdict(contender, "relevance") == "equal":
        return f"choose either: they are equivalent within {DEFAULT_TIE_MARGIN:g}"
    return advise_seeds(
        contrast.difference, min(len(study.samples[best]), len(study.samples[contender])), DEFAULT_TIE_MARGIN
    )


def format_seed_variance(study: Study) -> str:
    """State the standard deviation across seeds, which must be known, and its origin."""
    assert study.noise is not None
    return f"The sd across seeds is {describe_noise(study.noise, study.noise_source)}."
