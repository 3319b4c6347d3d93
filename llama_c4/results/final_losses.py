"""The final losses of runs as a table of recipes and seeds, which `llama_c4.stats` judges."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from statistics import fmean

from llama_c4.results.corpus import by_corpus
from llama_c4.results.labels import apart, labels, short_names
from llama_c4.results.run_summary import DATA_SEED, SEED, RunSummary
from llama_c4.stats.seed_variance import NEAR


@dataclass(frozen=True)
class RecipeRuns:
    """Runs that differ in their seeds alone.

    Attributes:
        label: What tells the recipe from the others of the table; empty where it is the only one.
    """

    label: str
    runs: tuple[RunSummary, ...]

    @property
    def losses(self) -> dict[Hashable, float]:
        """Seed → loss over the whole validation split after the last update, nats per target, of the runs that have
        one; NaN of a diverged run. Of runs with the same seed the first counts."""
        return self.losses_by(final_loss)

    def losses_by(self, loss_of: Callable[[RunSummary], float | None]) -> dict[Hashable, float]:
        """The same with another loss."""
        found = {run.draw: math.nan if run.is_diverged else loss_of(run) for run in reversed(self.runs)}
        return {seed: loss for seed, loss in reversed(found.items()) if loss is not None}


def final_loss(run: RunSummary) -> float | None:
    """That of the run or, where it has none, of `llama-c4 evaluate` after its last update; NaN where it diverged."""
    if run.is_diverged:
        return math.nan
    evaluated = run.evaluated or {}
    is_last = evaluated.get("targets") == run.total_targets
    return evaluated.get("loss") if run.final_loss is None and is_last else run.final_loss


def recipes_of(runs: Sequence[RunSummary]) -> list[RecipeRuns]:
    """The recipes of some runs, in the order of the first run of each."""
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        groups.setdefault(run.recipe, []).append(run)
    found = list(groups.values())
    settings = [{k: v for k, v in group[0].settings.items() if k not in (SEED, DATA_SEED)} for group in found]
    names = apart(labels(settings), lambda alike: short_names([found[at][0].name for at in alike]))
    names = apart(names, lambda alike: [str(found[at][0].path) for at in alike])
    return [RecipeRuns(name, tuple(group)) for name, group in zip(names, found, strict=True)]


def recipes_near(loss: float, runs: Sequence[RunSummary]) -> list[RecipeRuns]:
    """The recipes on the corpus of the first run that end near a loss, and so can tell its noise."""
    groups: dict[str, list[RunSummary]] = {}
    for run in next(iter(by_corpus(runs).values())):  # two folders may hold one recipe, of other code
        groups.setdefault(f"{run.path.parent} {run.recipe}", []).append(run)
    found = [RecipeRuns(name, tuple(own)) for name, own in groups.items()]
    return [recipe for recipe in found if recipe.losses and abs(fmean(recipe.losses.values()) - loss) <= NEAR]
