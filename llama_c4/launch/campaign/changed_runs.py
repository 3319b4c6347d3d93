"""Find the runs whose results have changed since a promotion or an interim analysis used them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from llama_c4.launch.campaign.promotion import Hyperparameters, Outcome, serialize_recipe

_MAX_LISTED_RUNS = 5


@dataclass(frozen=True, kw_only=True)
class ChangedRun:
    """A run whose result differs from the one that a decision recorded. A loss is None if the run has none."""

    label: str
    recipe: Hyperparameters
    seed: int
    recorded_loss: float | None
    loss: float | None


def find_changed_runs(entries: Sequence[Mapping[str, Any]], outcomes: Sequence[Outcome]) -> list[ChangedRun]:
    """Compare a decision with its runs. A run that is deleted or unfinished contradicts nothing.

    Args:
        entries: The decision's stored recipes, each with `recipe` and its `losses` by seed.
        outcomes: The current outcomes of the runs that the decision waited for.
    """
    losses_by_recipe = {serialize_recipe(entry["recipe"]): entry["losses"] for entry in entries}
    changed = []
    for outcome in outcomes:
        losses = losses_by_recipe.get(serialize_recipe(outcome.recipe))
        if losses is None or not outcome.is_final:
            continue
        recorded_loss = losses.get(str(outcome.seed))
        if recorded_loss is None and outcome.validation:  # a decision omits the losses on other validation tokens
            continue
        if recorded_loss != outcome.loss:
            run = ChangedRun(
                label=outcome.label,
                recipe=outcome.recipe,
                seed=outcome.seed,
                recorded_loss=recorded_loss,
                loss=outcome.loss,
            )
            changed.append(run)
    return changed


def format_changed_runs(runs: Sequence[ChangedRun]) -> str:
    """Format the warning about a stage's changed runs."""
    changes = [f"{run.label}: {_format_loss(run.recorded_loss)} → {_format_loss(run.loss)}" for run in runs]
    listing = "; ".join(changes[:_MAX_LISTED_RUNS])
    if len(changes) > _MAX_LISTED_RUNS:
        listing += f"; {len(changes) - _MAX_LISTED_RUNS} more"
    return (
        f"results have changed since this stage's recipes were selected ({listing}). The decision is final; to decide "
        "again, run the campaign in another --folder"
    )


def _format_loss(loss: float | None) -> str:
    return "no loss" if loss is None else f"{loss:.6f}"
