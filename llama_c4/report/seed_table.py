"""The recipes of a page, each with all of its seeds: their losses with intervals."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from llama_c4.metrics import formatting
from llama_c4.report.markup import NOTHING, Markup, element, together
from llama_c4.report.run_details import scrolling
from llama_c4.results.final_losses import RecipeRuns, final_loss, recipes_of
from llama_c4.results.labels import differing, said
from llama_c4.results.run_summary import DATA_SEED, SEED, RunSummary
from llama_c4.studies.ranking import CAPTION, Place, behind_words, ranking_of, with_reach

MAX_ROWS = 50
"""Of a table that is not folded."""


def _subset_loss(run: RunSummary) -> float | None:
    return run.subset_loss if run.targets == run.total_targets else None


def seeds_together(runs: Sequence[RunSummary]) -> Markup:
    """A row for each recipe, best first; nothing where none has several seeds yet."""
    recipes = recipes_of(runs)
    has_final = any(final_loss(run) is not None for run in runs if not run.is_diverged)
    ranks, name = (final_loss, "final loss") if has_final else (_subset_loss, "subset loss")
    ranking = ranking_of({recipe.label: recipe.losses_by(ranks) for recipe in recipes})
    if all(place.seeds == 1 for place in ranking.places):
        return NOTHING
    columns = {name: {place.recipe: place for place in ranking.places}}
    if any(run.training_sample_loss is not None for run in runs):
        columns["training sample"] = _places(recipes, lambda run: run.training_sample_loss)
        columns["best subset loss"] = _places(recipes, lambda run: run.best_subset_loss)
    return together(element("h2", "Results across seeds"), _table(recipes, columns))


def _places(recipes: Sequence[RecipeRuns], loss_of: Callable[[RunSummary], float | None]) -> dict[str, Place]:
    ranking = ranking_of({recipe.label: recipe.losses_by(loss_of) for recipe in recipes})
    return {place.recipe: place for place in ranking.places}


def _table(recipes: Sequence[RecipeRuns], columns: Mapping[str, Mapping[str, Place]]) -> Markup:
    """A row for each recipe, in the order of the first column, with the settings in which they differ."""
    (name, first), *others = columns.items()
    order = {recipe: at for at, recipe in enumerate(first)}
    keys = differing([{k: v for k, v in r.runs[0].settings.items() if k not in (SEED, DATA_SEED)} for r in recipes])
    headings = [element("th", key) for key in keys]
    headings += [element("th.number", name), element("th", "may be the best"), element("th.number", "Δ loss")]
    headings += [element("th.number", heading) for heading in (*(heading for heading, _ in others), "seeds")]
    rows = []
    for recipe in sorted(recipes, key=lambda recipe: order.get(recipe.label, len(order))):
        place = first.get(recipe.label)
        cells = [element("td.setting", said(recipe.runs[0].settings, key)) for key in keys]
        cells += [element("td.number", with_reach(place)), element("td", "yes" if place and place.may_be_best else "")]
        more = [with_reach(places.get(recipe.label)) for _, places in others]
        cells += [element("td.number", text) for text in (behind_words(place), *more, _seeds(recipe))]
        rows.append(element("tr", cells))
    table = scrolling(element("thead", element("tr", headings)), element("tbody", rows))
    if len(rows) > MAX_ROWS:
        table = element("details", element("summary", f"All {len(rows):,} recipes"), table)
    return together(table, element("p.muted", CAPTION))


def _seeds(recipe: RecipeRuns) -> str:
    """How many there are, and what has become of those that do not count."""
    diverged = sum(run.is_diverged for run in recipe.runs)
    going_on = len({run.draw for run in recipe.runs}) - len(recipe.losses)
    parts = [f"{diverged} diverged" if diverged else "", f"{going_on} not finished" if going_on else ""]
    return ", ".join(filter(None, [formatting.whole(len(recipe.runs)), *parts]))
