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
    """What a stage shows.

    Attributes:
        names: Recipe, as `key_of` writes it → its name in the ranking.
        decision: Whether the last recipe that went on is better than the first that did not; empty without either.
    """

    ranking: Ranking
    names: Mapping[str, str]
    decision: str

    @property
    def said(self) -> list[str]:
        """All of it in sentences."""
        ranking = self.ranking
        methods = [describe_methods(ranking.contrasts.values())] if ranking.contrasts else []
        warnings = [f"Warning: {warning}." for warning in check_losses(ranking.losses, ranking.noise)]
        return [*verdicts(ranking), *methods, *warnings, *filter(None, [self.decision])]

    @property
    def remarks(self) -> list[str]:
        """What the numbers alone do not tell: whose noise is borrowed, and the decision."""
        noise, lender = self.ranking.noise, self.ranking.lender
        return [*([noise_words(noise, lender)] if noise and lender else []), *filter(None, [self.decision])]

    def of(self, recipe: Recipe) -> Place | None:
        """The place of a recipe; None where it is not complete."""
        name = self.names.get(key_of(recipe))
        return next((place for place in self.ranking.places if place.recipe == name), None)

    def tree(self) -> dict[str, Any]:
        """As plain values."""
        noise = None if self.ranking.noise is None else to_strict(asdict(self.ranking.noise))
        return {"places": self.ranking.rows(), "noise": noise, "lender": self.ranking.lender, "said": self.said}


def shown(stages: Mapping[str, tuple[Sequence[RankedRecipe], Sequence[Recipe]]]) -> dict[str, Shown]:
    """Judge every stage; one without a noise of its own borrows that of the one that knows it best.

    Args:
        stages: Name → its places and the parts of recipes that went on.
    """
    ranked = {name: _named(places) for name, (places, _) in stages.items()}
    losses = {name: {label: place.losses for label, place in own.items()} for name, own in ranked.items()}
    known = {name: noise for name, own in losses.items() if (noise := moderated(own))}
    lender = max(known, key=lambda name: known[name].spread_freedom, default="")
    found = {}
    for name, (_, promoted) in stages.items():
        ranking = ranking_of(losses[name], (known[lender], f"stage {lender}") if lender else None)
        names = {key_of(place.recipe): label for label, place in ranked[name].items()}
        found[name] = Shown(ranking, names, _decision(ranking, ranked[name], promoted))
    return found


def _named(places: Sequence[RankedRecipe]) -> dict[str, RankedRecipe]:
    """The complete recipes by what tells them apart."""
    complete = [place for place in places if place.rank is not None]
    recipes = [place.recipe for place in complete]
    names = apart(labels(recipes), lambda alike: [key_of(recipes[at]) for at in alike])
    return dict(zip(names, complete, strict=True))


def is_part(part: Recipe, recipe: Recipe) -> bool:
    return all(recipe.get(key) == value for key, value in part.items())


def _decision(ranking: Ranking, places: Mapping[str, RankedRecipe], promoted: Sequence[Recipe]) -> str:
    best = [next((name for name, place in places.items() if is_part(part, place.recipe)), None) for part in promoted]
    inside = [name for name in places if name in best]
    outside = [name for name, place in places.items() if not any(is_part(part, place.recipe) for part in promoted)]
    if not inside or not outside:
        return ""
    a, b = ranking.losses[inside[-1]], ranking.losses[outside[0]]
    gap = fmean(b.values()) - fmean(a.values())
    text = f"{inside[-1]} was promoted and {outside[0]} was not"
    if (contrast := ranking.contrast(inside[-1], outside[0])) is None:
        return (
            f"{text}: Δ loss {gap:+.4f}, which would be significant if the sd across seeds were known to be less than "
            f"{bearable_noise(gap, len(a), len(b)):.4f}."
        )
    estimate = f"Δ loss {contrast.difference.mean:+.4f}, 95% CI {format_interval(contrast.interval)}"
    return f"{text}: {estimate}, {'significant' if contrast.p < 0.05 else 'not significant'} ({format_test(contrast)})."
