"""Rank recipes by the losses of their runs and select the best. Does no I/O.

A recipe is complete, and gets a rank, once the run of each seed has finished with a finite loss on the full validation
split. Its loss is the mean over seeds. Incomplete recipes are listed last, with the reasons, and are never promoted.
Exactly equal losses are ordered by the tie-breaker keys (lower is better) and then by the order in the campaign file,
so a ranking never depends on the order in which runs finish.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from llama_c4.config.errors import TrainingError
from llama_c4.config.formatting import format_value

Hyperparameters = Mapping[str, Any]
"""Key or config group → value, for the swept settings. The recipes of a stage share all other settings."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The outcome of one run.

    Attributes:
        loss: Loss on the full validation split after the last update, in nats per token; None if there is none.
        reason: The reason why there is no loss.
        is_final: True if a rerun would give the same outcome: the run has a loss, diverged or stopped early.
        ties: Tie-breaker key → its value in the run's config.
        validation: Names the run's validation tokens, if those of its stage differ.
    """

    recipe: Hyperparameters
    seed: int
    label: str
    loss: float | None
    reason: str = ""
    is_final: bool = True
    ties: Mapping[str, Any]
    validation: str = ""


@dataclass(frozen=True, kw_only=True)
class RankedRecipe:
    """One entry of a ranking.

    Attributes:
        rank: Starts at 1; None for an incomplete recipe.
        loss: Mean over seeds; None for an incomplete recipe.
        losses: Seed → loss, for the runs that have a loss.
        tie: If the next recipe has the same loss, a note on how the tie was broken; otherwise empty.
        reasons: Run label → the reason why that run has no loss.
    """

    rank: int | None
    recipe: Hyperparameters
    loss: float | None
    losses: Mapping[int, float]
    tie: str = ""
    reasons: Mapping[str, str]


def serialize_recipe(recipe: Hyperparameters) -> str:
    """Serialize a recipe to a dictionary key that does not depend on the order of its settings."""
    return json.dumps(dict(recipe), sort_keys=True)


def restrict_recipe(recipe: Hyperparameters, keys: Sequence[str]) -> dict[str, Any]:
    """Return the recipe with only the given keys."""
    return {key: recipe[key] for key in keys}


def rank_by_loss(
    outcomes: Sequence[Outcome], *, ties: Sequence[str], promoted: Sequence[Hyperparameters] = ()
) -> list[RankedRecipe]:
    """Rank the complete recipes from best to worst, followed by the incomplete ones in their original order.

    Args:
        outcomes: One per run, in the order of the campaign file.
        ties: The tie-breaker keys, in order of precedence.
        promoted: The recipes that were already promoted, if any; see `_drop_incomparable_losses`.
    """
    runs_by_recipe: dict[str, list[Outcome]] = {}
    for outcome in _drop_incomparable_losses(outcomes, promoted):
        runs_by_recipe.setdefault(serialize_recipe(outcome.recipe), []).append(outcome)
    complete: list[list[Outcome]] = []
    incomplete: list[list[Outcome]] = []
    for runs in runs_by_recipe.values():
        if any(_explain_missing_loss(run) for run in runs):
            incomplete.append(runs)
        else:
            complete.append(runs)

    def loss_then_ties(runs: Sequence[Outcome]) -> tuple[float, list[tuple[int, Any]]]:
        return _mean_loss(runs), [_sort_key(runs[0].ties.get(key)) for key in ties]

    complete.sort(key=loss_then_ties)  # stable, so the order in the file breaks the remaining ties
    ranked = []
    for index, runs in enumerate(complete):
        is_last = index == len(complete) - 1
        tie = "" if is_last else _explain_tie(ties, runs, complete[index + 1])
        ranked.append(_build_ranked_recipe(runs, index + 1, tie))
    return ranked + [_build_ranked_recipe(runs, None, "") for runs in incomplete]


def _drop_incomparable_losses(outcomes: Sequence[Outcome], promoted: Sequence[Hyperparameters]) -> list[Outcome]:
    """Keep only the losses on the validation tokens of the first promoted recipe, or else of the first scored run."""
    scored = [run for run in outcomes if run.loss is not None]
    references = [run for run in scored if promoted and promoted[0].items() <= run.recipe.items()] or scored
    comparable = []
    for run in outcomes:
        if run.loss is not None and run.validation != references[0].validation:
            run = replace(run, loss=None, reason="scored on other validation tokens")
        comparable.append(run)
    return comparable


def rank_for_promotion(
    stage: str, outcomes: Sequence[Outcome], *, ties: Sequence[str], min_complete: int, needs_every_run: bool
) -> list[RankedRecipe]:
    """Rank the recipes for a decision. Raises TrainingError if it must wait for a run, or too few are complete."""
    if needs_every_run:
        _require_final_outcomes(stage, outcomes)
    ranking = rank_by_loss(outcomes, ties=ties)
    # Recipes on other validation tokens count as complete, because no rerun would rank them.
    incomplete = {serialize_recipe(run.recipe) for run in outcomes if _explain_missing_loss(run)}
    has_winner = any(entry.rank is not None for entry in ranking)
    if not has_winner or len(ranking) - len(incomplete) < min_complete:
        raise TrainingError(_format_too_few_error(stage, ranking, min_complete))
    return ranking


def promote(ranking: Sequence[RankedRecipe], *, top: int, keys: Sequence[str]) -> list[dict[str, Any]]:
    """Reduce the ranked recipes to the settings in `keys`, and return the best `top` distinct results."""
    promoted: dict[str, dict[str, Any]] = {}
    for entry in ranking:
        if entry.rank is not None:
            partial_recipe = restrict_recipe(entry.recipe, keys)
            promoted.setdefault(serialize_recipe(partial_recipe), partial_recipe)
    return list(promoted.values())[:top]


def _format_too_few_error(stage: str, ranking: Sequence[RankedRecipe], min_complete: int) -> str:
    """Format the error for a stage with too few complete recipes, listing the runs without a loss."""
    num_complete = sum(entry.rank is not None for entry in ranking)
    missing = [f"{label}: {reason}" for entry in ranking for label, reason in entry.reasons.items()]
    listing = "".join(f"\n  {line}" for line in missing)
    return (
        f"stages.{stage}: {num_complete} recipes have a loss for every seed, but promote.min_ok is {min_complete}, so "
        f"nothing is promoted. Runs without a loss:{listing}\n"
        "`llama-c4 resume` on the campaign's folder reruns those that failed or were stopped. Runs that diverged need "
        f"other settings, in another --folder. To promote from fewer recipes, {format_min_ok_hint(stage)}."
    )


def _require_final_outcomes(stage: str, outcomes: Sequence[Outcome]) -> None:
    """Raise TrainingError unless every run has a final outcome, so that no machine failure affects a decision."""
    unfinished = [f"\n  {outcome.label}: {outcome.reason}" for outcome in outcomes if not outcome.is_final]
    if unfinished:
        raise TrainingError(
            f"stages.{stage}: nothing is promoted until these runs finish or diverge:{''.join(unfinished)}\n"
            "Rerun them with `llama-c4 resume` on the campaign's folder. To continue without a run that always fails, "
            f"{format_min_ok_hint(stage)}."
        )


def format_min_ok_hint(stage: str) -> str:
    """Format the instruction that lets a started campaign promote without some of a stage's recipes."""
    return (
        f"set stages.{stage}.promote.min_ok to the number of complete recipes that suffices, in the campaign's file "
        "or in a copy of a built-in one, and repeat `llama-c4 campaign` with that file (`resume` does not read it)"
    )


def _explain_missing_loss(run: Outcome) -> str:
    """Return the reason why a run has no finite loss, or "" if it has one."""
    if run.loss is None:
        return run.reason or "no loss"
    if not math.isfinite(run.loss):
        return run.reason or f"loss is {run.loss}"
    return ""


def _mean_loss(runs: Sequence[Outcome]) -> float:
    """Average the losses over seeds, with an exact sum so that the order of the seeds does not matter."""
    return math.fsum(run.loss for run in runs if run.loss is not None) / len(runs)


def _sort_key(value: Any) -> tuple[int, Any]:
    """Return a sort key for values of mixed types: numbers, then lists, strings and null."""
    if isinstance(value, (int, float)):
        return 0, value
    if isinstance(value, (list, tuple)):
        return 1, tuple(_sort_key(item) for item in value)
    return (3, "") if value is None else (2, str(value))


def _explain_tie(ties: Sequence[str], better: Sequence[Outcome], worse: Sequence[Outcome]) -> str:
    if _mean_loss(better) != _mean_loss(worse):
        return ""
    for key in ties:
        low = better[0].ties.get(key)
        high = worse[0].ties.get(key)
        if _sort_key(low) != _sort_key(high):
            return f"equal losses; lower {key}: {format_value(low)} before {format_value(high)}"
    return "equal losses and tie-breakers; ordered as in the campaign file"


def _build_ranked_recipe(runs: Sequence[Outcome], rank: int | None, tie: str) -> RankedRecipe:
    losses = {}
    reasons = {}
    for run in runs:
        if run.loss is not None and math.isfinite(run.loss):
            losses[run.seed] = run.loss
        else:
            reasons[run.label] = _explain_missing_loss(run)
    loss = None if rank is None else _mean_loss(runs)
    return RankedRecipe(rank=rank, recipe=runs[0].recipe, loss=loss, losses=losses, tie=tie, reasons=reasons)
