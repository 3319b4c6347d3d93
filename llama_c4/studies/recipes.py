"""The recipes of a study for programs: settings, mean losses over seeds, and how sure they are."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from llama_c4.metrics.records import Record
from llama_c4.results.corpus import by_corpus
from llama_c4.results.final_losses import RecipeRuns, recipes_of
from llama_c4.results.labels import differing
from llama_c4.results.run_summary import DATA_SEED, SEED, RunSummary, scan
from llama_c4.studies.ranking import Place, ranking_of


def recipes(folder: str | Path) -> list[dict[str, Any]]:
    """The recipes of all runs at or below a folder, a row each, for `pandas.DataFrame`. It needs no torch.

    A row has, in nats per target and None where it is not known:

        recipe               what tells it from the others
        corpus               its text and vocabulary; losses on several are ranked apart
        loss                 mean final loss over the seeds, on the whole validation split; lowest first
        reach                half-width of the mean's 95% confidence interval (CI)
        behind               difference from the lowest mean; over shared seeds if the test is paired
        behind_low/_high     95% CI of that difference, simultaneous for all recipes
        may_be_best          whether the recipe is not significantly worse than the lowest mean
        test, df, p          name, degrees of freedom and adjusted p-value of that test
        seeds                runs that have a loss
        diverged             runs that diverged; such a recipe has no mean
        runs                 their folders
        optim.lr, …          every setting in which the recipes differ

    Raises:
        UserError: There is no such folder.
    """
    return recipe_rows(scan(Path(folder)))


def study_records(runs: Sequence[RunSummary]) -> dict[Path, Record]:
    """Folder of a run → what the study says of its recipe, for W&B; nothing for a run alone."""
    rows = [row for row in recipe_rows(runs) if row["loss"] is not None] if len(runs) > 1 else []
    fields = ("loss", "reach", "behind", "may_be_best", "seeds")
    return {
        Path(run): {"kind": "study"} | {field: row[field] for field in fields} for row in rows for run in row["runs"]
    }


def recipe_rows(runs: Sequence[RunSummary]) -> list[dict[str, Any]]:
    """The rows of `recipes` for some runs."""
    corpora = by_corpus(runs)
    keys = [key for key in differing([run.settings for run in runs]) if key not in (SEED, DATA_SEED)]
    return [row for corpus, own in corpora.items() for row in _rows(own, corpus, keys)]


def _rows(runs: Sequence[RunSummary], corpus: str, keys: Sequence[str]) -> list[dict[str, Any]]:
    found = recipes_of(runs)
    places = {place.recipe: place for place in ranking_of({one.label: one.losses for one in found}).places}
    rows = [_row(one, places.get(one.label), corpus, keys) for one in found]
    return sorted(rows, key=lambda row: math.inf if row["loss"] is None else row["loss"])


def _row(recipe: RecipeRuns, place: Place | None, corpus: str, keys: Sequence[str]) -> dict[str, Any]:
    losses = recipe.losses
    ranked = (
        dict.fromkeys(field.name for field in dataclasses.fields(Place)) if place is None else dataclasses.asdict(place)
    )
    return {
        "recipe": recipe.label,
        "corpus": corpus,
        **{key: value for key, value in ranked.items() if key not in ("recipe", "seeds")},
        "seeds": sum(map(math.isfinite, losses.values())),
        "diverged": sum(run.is_diverged for run in recipe.runs),
        "runs": [str(run.place) for run in recipe.runs],
        **{key: recipe.runs[0].settings.get(key) for key in keys},
    }
