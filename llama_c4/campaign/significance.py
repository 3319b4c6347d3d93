"""Test the significance of a campaign's rankings and promotions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Any

from llama_c4.campaign.promotion import RankedRecipe, Recipe, serialize_recipe
from llama_c4.metrics.records import to_strict
from llama_c4.results.labels import build_run_labels, disambiguate
from llama_c4.stats.seed_variance import estimate_moderated_noise
from llama_c4.stats.t_tests import max_sd_for_significance
from llama_c4.studies.diagnostics import check_losses
from llama_c4.studies.method_descriptions import describe_methods, format_interval, format_test
from llama_c4.studies.ranking import Ranking, RankingEntry, format_seed_variance, rank_recipes, summarize_ranking


@dataclass(frozen=True)
class StageSignificance:
    """The significance tests of one stage.

    Attributes:
        names: Serialized recipe → its label in the ranking.
        decision: A sentence that compares the worst promoted recipe with the best rejected one; empty if either is
            missing.
    """

    ranking: Ranking
    names: Mapping[str, str]
    decision: str

    @property
    def sentences(self) -> list[str]:
        """All findings as sentences."""
        ranking = self.ranking
        methods = [describe_methods(ranking.contrasts.values())] if ranking.contrasts else []
        warnings = [f"Warning: {warning}." for warning in check_losses(ranking.losses, ranking.noise)]
        return [*summarize_ranking(ranking), *methods, *warnings, *filter(None, [self.decision])]

    @property
    def remarks(self) -> list[str]:
        """Notes that the table does not show: the source of a borrowed variance estimate, and the promotion cutoff."""
        noise, lender = self.ranking.noise, self.ranking.noise_source
        return [*([format_seed_variance(noise, lender)] if noise and lender else []), *filter(None, [self.decision])]

    def find_estimate(self, recipe: Recipe) -> RankingEntry | None:
        """Return a recipe's entry in the ranking, or None if the recipe is incomplete."""
        name = self.names.get(serialize_recipe(recipe))
        return next((entry for entry in self.ranking.entries if entry.recipe == name), None)

    def to_dict(self) -> dict[str, Any]:
        """Convert the findings to plain values."""
        noise = None if self.ranking.noise is None else to_strict(asdict(self.ranking.noise))
        return {
            "places": self.ranking.rows(),
            "noise": noise,
            "lender": self.ranking.noise_source,
            "said": self.sentences,
        }


def assess_significance(
    stages: Mapping[str, tuple[Sequence[RankedRecipe], Sequence[Recipe]]],
) -> dict[str, StageSignificance]:
    """Test the ranking and the promotions of every stage.

    A stage that cannot estimate its seed variance uses the other stages' estimate with the most degrees of freedom.

    Args:
        stages: Stage name → its ranking and its promoted recipes.
    """
    ranked = {name: _label_recipes(entries) for name, (entries, _) in stages.items()}
    losses = {
        name: {label: entry.losses for label, entry in stage_values.items()} for name, stage_values in ranked.items()
    }
    variances = {
        name: noise for name, stage_values in losses.items() if (noise := estimate_moderated_noise(stage_values))
    }
    source = max(variances, key=lambda name: variances[name].spread_freedom, default="")
    results = {}
    for name, (_, promoted) in stages.items():
        ranking = rank_recipes(losses[name], (variances[source], f"stage {source}") if source else None)
        names = {serialize_recipe(entry.recipe): label for label, entry in ranked[name].items()}
        results[name] = StageSignificance(ranking, names, _describe_cutoff(ranking, ranked[name], promoted))
    return results


def _label_recipes(entries: Sequence[RankedRecipe]) -> dict[str, RankedRecipe]:
    """Label the complete recipes by the settings that distinguish them."""
    complete = [entry for entry in entries if entry.rank is not None]
    recipes = [entry.recipe for entry in complete]
    names = disambiguate(
        build_run_labels(recipes), lambda indices: [serialize_recipe(recipes[index]) for index in indices]
    )
    return dict(zip(names, complete, strict=True))


def matches_recipe(partial_recipe: Recipe, recipe: Recipe) -> bool:
    """Check whether a recipe has all values of a partial recipe."""
    return all(recipe.get(key) == value for key, value in partial_recipe.items())


def _describe_cutoff(ranking: Ranking, entries: Mapping[str, RankedRecipe], promoted: Sequence[Recipe]) -> str:
    best = [
        next((name for name, entry in entries.items() if matches_recipe(partial_recipe, entry.recipe)), None)
        for partial_recipe in promoted
    ]
    selected = [name for name in entries if name in best]
    rejected = [
        name
        for name, entry in entries.items()
        if not any(matches_recipe(partial_recipe, entry.recipe) for partial_recipe in promoted)
    ]
    if not selected or not rejected:
        return ""
    a, b = ranking.losses[selected[-1]], ranking.losses[rejected[0]]
    gap = fmean(b.values()) - fmean(a.values())
    text = f"{selected[-1]} was promoted and {rejected[0]} was not"
    if (contrast := ranking.contrast(selected[-1], rejected[0])) is None:
        return (
            f"{text}: Δ loss {gap:+.4f}, which would be significant if the sd across seeds were known to be less than "
            f"{max_sd_for_significance(gap, len(a), len(b)):.4f}."
        )
    estimate = f"Δ loss {contrast.difference.mean:+.4f}, 95% CI {format_interval(contrast.interval)}"
    return f"{text}: {estimate}, {'significant' if contrast.p < 0.05 else 'not significant'} ({format_test(contrast)})."
