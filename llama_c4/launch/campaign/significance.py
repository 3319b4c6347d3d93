"""Test whether the loss differences between the recipes of a stage are significant."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from llama_c4.launch.campaign.promotion import Hyperparameters, RankedRecipe, serialize_recipe
from llama_c4.results.descriptions import (
    describe_methods,
    format_difference,
    format_interval,
    format_seed_variance,
    format_test,
    summarize_ranking,
)
from llama_c4.results.json_keys import to_json
from llama_c4.results.recipe_set import RankingEntry, RecipeSet, share_variance
from llama_c4.results.runs.labels import build_run_labels, disambiguate
from llama_c4.results.stats.multiple_comparisons import Verdict
from llama_c4.results.stats.t_tests import max_sd_for_significance
from llama_c4.storage.metrics.records import to_strict


@dataclass(frozen=True)
class StageSignificance:
    """The significance tests of one stage.

    Attributes:
        names: Serialized recipe → its label in the ranking.
        decision: A sentence that compares the worst promoted recipe with the best rejected one; empty if either
            is missing.
    """

    recipe_set: RecipeSet
    names: Mapping[str, str]
    decision: str

    @property
    def sentences(self) -> list[str]:
        """The text summary: the ranking, the statistical methods, any warnings, and `decision`."""
        recipe_set = self.recipe_set
        sentences = list(summarize_ranking(recipe_set))
        if recipe_set.contrasts:
            sentences.append(describe_methods(recipe_set.contrasts.values()))
        sentences += [f"Warning: {warning}." for warning in recipe_set.warnings]
        if self.decision:
            sentences.append(self.decision)
        return sentences

    @property
    def remarks(self) -> list[str]:
        """Notes for the ranking table: the source of the seed variance, if it is borrowed, and `decision`."""
        variance_note = format_seed_variance(self.recipe_set) if self.recipe_set.variance_source else ""
        return [note for note in (variance_note, self.decision) if note]

    def find_estimate(self, recipe: Hyperparameters) -> RankingEntry | None:
        """Return a recipe's entry in the ranking, or None if one of its seeds has no loss."""
        label = self.names.get(serialize_recipe(recipe))
        return None if label is None else self.recipe_set.entries.get(label)

    def to_dict(self) -> dict[str, Any]:
        """Convert the findings to JSON values.

        Returns:
            `places` (the ranking's rows), `noise` (the seed variance), `lender` (the stage that the variance is
            borrowed from, if any) and `said` (the text summary).
        """
        seed_variance = self.recipe_set.seed_variance
        return {
            "places": [to_json(entry) for entry in self.recipe_set.ranking],
            "noise": None if seed_variance is None else to_strict(to_json(seed_variance)),
            "lender": self.recipe_set.variance_source,
            "said": self.sentences,
        }


def assess_significance(
    stages: Mapping[str, tuple[Sequence[RankedRecipe], Sequence[Hyperparameters]]],
) -> dict[str, StageSignificance]:
    """Test the ranking and the promotions of every stage.

    If a stage cannot estimate its seed variance, it borrows the estimate of the stage with the most degrees of freedom.

    Args:
        stages: Stage name → its ranking and its promoted recipes.
    """
    recipes_by_stage = {name: _label_recipes(entries) for name, (entries, _) in stages.items()}
    recipe_sets = []
    for name, recipes in recipes_by_stage.items():
        losses = {label: entry.losses for label, entry in recipes.items()}
        recipe_sets.append(RecipeSet.from_losses(losses, name=f"stage {name}"))

    results = {}
    for (name, recipes), recipe_set in zip(recipes_by_stage.items(), share_variance(recipe_sets), strict=True):
        names = {serialize_recipe(entry.recipe): label for label, entry in recipes.items()}
        _, promoted = stages[name]
        results[name] = StageSignificance(recipe_set, names, _describe_cutoff(recipe_set, recipes, promoted))
    return results


def _label_recipes(entries: Sequence[RankedRecipe]) -> dict[str, RankedRecipe]:
    """Label the recipes that have a loss for every seed by the settings that distinguish them."""
    complete = [entry for entry in entries if entry.rank is not None]
    recipes = [entry.recipe for entry in complete]
    names = disambiguate(
        build_run_labels(recipes), lambda indices: [serialize_recipe(recipes[index]) for index in indices]
    )
    return dict(zip(names, complete, strict=True))


def matches_recipe(partial_recipe: Hyperparameters, recipe: Hyperparameters) -> bool:
    """Check whether a recipe agrees with `partial_recipe` on every key of `partial_recipe`."""
    return all(recipe.get(key) == value for key, value in partial_recipe.items())


def _describe_cutoff(
    recipe_set: RecipeSet, entries: Mapping[str, RankedRecipe], promoted: Sequence[Hyperparameters]
) -> str:
    """Compare the worst promoted and the best rejected recipe in a sentence; return "" if either is missing."""
    promoted_labels: set[str] = set()
    matching_labels: set[str] = set()
    for partial_recipe in promoted:
        matches = [name for name, entry in entries.items() if matches_recipe(partial_recipe, entry.recipe)]
        promoted_labels.update(matches[:1])  # recipes that agree on the promoted keys count once, with the best loss
        matching_labels.update(matches)
    selected = [name for name in entries if name in promoted_labels]
    rejected = [name for name in entries if name not in matching_labels]
    if not selected or not rejected:
        return ""

    worst_promoted = selected[-1]
    best_rejected = rejected[0]
    promoted_losses = recipe_set.losses[worst_promoted]
    rejected_losses = recipe_set.losses[best_rejected]
    gap = fmean(rejected_losses.values()) - fmean(promoted_losses.values())
    text = f"{worst_promoted} was promoted and {best_rejected} was not"
    contrast = recipe_set.contrast(worst_promoted, best_rejected)
    if contrast is None:
        return (
            f"{text}: Δ loss {gap:+.4f}, which would be significant if the sd across seeds were known to be less than "
            f"{max_sd_for_significance(gap, len(promoted_losses), len(rejected_losses)):.4f}."
        )
    estimate = f"Δ loss {format_difference(contrast.difference.mean)}, 95% CI {format_interval(contrast.interval)}"
    verdict = "significant" if contrast.verdict() == Verdict.SIGNIFICANT else "not significant"
    return f"{text}: {estimate}, {verdict} ({format_test(contrast)})."
