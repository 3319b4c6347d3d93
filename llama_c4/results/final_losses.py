"""Group final losses by configuration and seed, as input for `llama_c4.stats`.

In names, `recipe` means a configuration apart from its seeds. `run.draw` is a run's seed, or (seed, data seed) if the
two differ.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from llama_c4.config.formatting import quote_path
from llama_c4.metrics.formatting import escape_control_characters
from llama_c4.results.code_versions import list_code_warnings
from llama_c4.results.corpus import group_by_corpus
from llama_c4.results.labels import build_run_labels, disambiguate, shorten_names
from llama_c4.results.run_summary import RunSummary, merge_runs
from llama_c4.results.sources import DATA_SEED, SEED_KEY, get_seeds, list_branch_warnings
from llama_c4.stats.seed_variance import NEAR_BEST_MARGIN

_MAX_LISTED_RUNS = 4


@dataclass(frozen=True)
class RecipeRuns:
    """Runs that differ only in their seeds.

    Attributes:
        label: The settings that distinguish the configuration from the others; empty if it is the only configuration.
    """

    label: str
    runs: tuple[RunSummary, ...]

    @property
    def losses(self) -> dict[Hashable, float]:
        """Seed → final loss on the full validation split, in nats per token; NaN if the run diverged.

        Runs without a final loss are omitted. If several runs have the same seed, the first is used. Branches of one
        trunk with different seeds of their own give one loss, their mean.
        """
        return self.collect_losses(get_final_loss)

    def collect_losses(self, get_loss: Callable[[RunSummary], float | None]) -> dict[Hashable, float]:
        """Map seeds to losses like `losses`, but take each run's loss from `get_loss`."""
        losses: dict[Hashable, dict[Hashable, float]] = {}
        for run in self.runs:
            if (loss := math.nan if run.is_diverged else get_loss(run)) is not None:
                losses.setdefault(run.draw, {}).setdefault(get_seeds(run.settings), loss)
        return {seed: fmean(dependent.values()) for seed, dependent in losses.items()}


def get_final_loss(run: RunSummary) -> float | None:
    """Return a run's final loss; NaN if it diverged.

    If training logged no final loss, use the result of `llama-c4 evaluate` on the final weights, if any.
    """
    if run.is_diverged:
        return math.nan
    evaluated = run.evaluated or {}
    is_final_checkpoint = evaluated.get("targets") == run.total_targets  # token counts
    if run.result.get("status") == "finished" and "update" in evaluated:
        is_final_checkpoint = evaluated["update"] == run.result.get("update")
    return evaluated.get("loss") if run.final_loss is None and is_final_checkpoint else run.final_loss


def list_pooling_warnings(runs: Sequence[RunSummary]) -> list[str]:
    """Warn about runs that have different code, or that are not independent."""
    return [*list_code_warnings(runs), *list_branch_warnings(runs)]


def format_evaluate_command(runs: Sequence[RunSummary]) -> str:
    """Format the command that gives finished runs their missing final loss; empty if no run needs it."""
    pending = [run for run in runs if run.result.get("status") == "finished" and get_final_loss(run) is None]
    paths = [quote_path(Path(os.path.relpath(run.place))) for run in pending[:_MAX_LISTED_RUNS]]
    paths += ["…"] if len(pending) > _MAX_LISTED_RUNS else []
    return escape_control_characters(f"llama-c4 evaluate {' '.join(paths)}") if paths else ""


def group_by_recipe(runs: Sequence[RunSummary]) -> list[RecipeRuns]:
    """Group runs by configuration, in order of first appearance."""
    groups: dict[str, list[RunSummary]] = {}
    for run in runs:
        groups.setdefault(run.recipe, []).append(run)
    recipes = list(groups.values())
    settings = [{k: v for k, v in group[0].settings.items() if k not in (SEED_KEY, DATA_SEED)} for group in recipes]
    names = disambiguate(
        build_run_labels(settings), lambda indices: shorten_names([recipes[index][0].name for index in indices])
    )
    names = disambiguate(names, lambda indices: [str(recipes[index][0].path) for index in indices])
    return [RecipeRuns(name, tuple(group)) for name, group in zip(names, recipes, strict=True)]


def find_recipes_near(loss: float, runs: Sequence[RunSummary]) -> list[RecipeRuns]:
    """Find the configurations on the first run's corpus whose mean loss is within `NEAR_BEST_MARGIN` of `loss`."""
    groups: dict[str, list[RunSummary]] = {}
    # Also group by parent folder, because runs in different folders may have been trained with different code.
    for run in next(iter(group_by_corpus(merge_runs(runs)).values())):
        groups.setdefault(f"{run.path.parent} {run.recipe}", []).append(run)
    recipes = [RecipeRuns(name, tuple(group)) for name, group in groups.items()]
    return [
        recipe for recipe in recipes if recipe.losses and abs(fmean(recipe.losses.values()) - loss) <= NEAR_BEST_MARGIN
    ]
