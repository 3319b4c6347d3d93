"""Test the significance of a campaign's rankings and promotions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import fmean
from typing import Any

from llama_c4.campaign.promotion import RankedRecipe, Recipe, key_of
from llama_c4.metrics.records import to_strict
from llama_c4.results.labels import apart, labels
from llama_c4.stats.seed_variance import moderated
from llama_c4.stats.t_tests import bearable_noise
from llama_c4.studies.diagnostics import check_losses
from llama_c4.studies.method_descriptions import describe_methods, format_interval, format_test
from llama_c4.studies.ranking import Place, Ranking, noise_words, ranking_of, verdicts


@dataclass(frozen=True)
class Shown:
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
    def said(self) -> list[str]:
        """All findings as sentences."""
        ranking = self.ranking
        methods = [describe_methods(ranking.contrasts.values())] if ranking.contrasts else []
        warnings = [f"Warning: {warning}." for warning in check_losses(ranking.losses, ranking.noise)]
        return [*verdicts(ranking), *methods, *warnings, *filter(None, [self.decision])]

    @property
    def remarks(self) -> list[str]:
        """Notes that the table does not show: the source of a borrowed variance estimate, and the promotion cutoff."""
        noise, lender = self.ranking.noise, self.ranking.lender
        return [*([noise_words(noise, lender)] if noise and lender else []), *filter(None, [self.decision])]

    def of(self, recipe: Recipe) -> Place | None:
        """Return a recipe's entry in the ranking, or None if the recipe is incomplete."""
        name = self.names.get(key_of(recipe))
        return next((entry for entry in self.ranking.places if entry.recipe == name), None)

    def tree(self) -> dict[str, Any]:
        """Convert the findings to plain values."""
        noise = None if self.ranking.noise is None else to_strict(asdict(self.ranking.noise))
        return {"places": self.ranking.rows(), "noise": noise, "lender": self.ranking.lender, "said": self.said}


def shown(stages: Mapping[str, tuple[Sequence[RankedRecipe], Sequence[Recipe]]]) -> dict[str, Shown]:
    """Test the ranking and the promotions of every stage.

    A stage that cannot estimate its seed variance uses the other stages' estimate with the most degrees of freedom.

    Args:
        stages: Stage name → its ranking and its promoted recipes.
    """
    ranked = {name: _label_recipes(entries) for name, (entries, _) in stages.items()}
    losses = {
        name: {label: entry.losses for label, entry in stage_values.items()} for name, stage_values in ranked.items()
    }
    variances = {name: noise for name, stage_values in losses.items() if (noise := moderated(stage_values))}
    source = max(variances, key=lambda name: variances[name].spread_freedom, default="")
    results = {}
    for name, (_, promoted) in stages.items():
        ranking = ranking_of(losses[name], (variances[source], f"stage {source}") if source else None)
        names = {key_of(entry.recipe): label for label, entry in ranked[name].items()}
        results[name] = Shown(ranking, names, _describe_cutoff(ranking, ranked[name], promoted))
    return results


def _label_recipes(entries: Sequence[RankedRecipe]) -> dict[str, RankedRecipe]:
    """Label the complete recipes by the settings that distinguish them."""
    complete = [entry for entry in entries if entry.rank is not None]
    recipes = [entry.recipe for entry in complete]
    names = apart(labels(recipes), lambda indices: [key_of(recipes[index]) for index in indices])
    return dict(zip(names, complete, strict=True))


def is_part(partial_recipe: Recipe, recipe: Recipe) -> bool:
    """Check whether a recipe has all values of a partial recipe."""
    return all(recipe.get(key) == value for key, value in partial_recipe.items())


def _describe_cutoff(ranking: Ranking, entries: Mapping[str, RankedRecipe], promoted: Sequence[Recipe]) -> str:
    best = [
        next((name for name, entry in entries.items() if is_part(partial_recipe, entry.recipe)), None)
        for partial_recipe in promoted
    ]
    selected = [name for name in entries if name in best]
    rejected = [
        name
        for name, entry in entries.items()
        if not any(is_part(partial_recipe, entry.recipe) for partial_recipe in promoted)
    ]
    if not selected or not rejected:
        return ""
    a, b = ranking.losses[selected[-1]], ranking.losses[rejected[0]]
    gap = fmean(b.values()) - fmean(a.values())
    text = f"{selected[-1]} was promoted and {rejected[0]} was not"
    if (contrast := ranking.contrast(selected[-1], rejected[0])) is None:
        return (
            f"{text}: Δ loss {gap:+.4f}, which would be significant if the sd across seeds were known to be less than "
            f"{bearable_noise(gap, len(a), len(b)):.4f}."
        )
    estimate = f"Δ loss {contrast.difference.mean:+.4f}, 95% CI {format_interval(contrast.interval)}"
    return f"{text}: {estimate}, {'significant' if contrast.p < 0.05 else 'not significant'} ({format_test(contrast)})."
