"""Who goes on: recipes ranked by the losses of their runs. Pure: values in, values out.

A recipe is ranked once each of its runs, one a seed, has finished with a finite loss over the whole validation split;
its loss is their mean. What has no such loss comes last and is never promoted, with the reasons written down. Of
exactly equal losses the recipe with the lower value of the first tie key that differs is better, and at last the one
that stands first in the campaign file, so a ranking never depends on the order in which runs end.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from llama_c4.config.formatting import show

Recipe = Mapping[str, Any]
"""Key or group → value, of what a campaign varies."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """How a run ended.

    Attributes:
        recipe: What it varies, without the seed.
        loss: Over the whole validation split after the last update, nats per target; None where there is none.
        reason: Why there is none.
        is_final: Whether another start would end the same: it has a loss, or diverged.
        ties: Tie key → value in the run's configuration.
    """

    recipe: Recipe
    seed: int
    label: str
    loss: float | None
    reason: str = ""
    is_final: bool = True
    ties: Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class RankedRecipe:
    """A recipe in a ranking.

    Attributes:
        rank: From 1; None for a recipe that is not complete.
        loss: Mean over its seeds; None without a rank.
        losses: Seed → loss, of the runs that have one.
        tie: What decided against the recipe behind it, where their losses are equal; else empty.
        reasons: Label of a run → why it has no loss.
    """

    rank: int | None
    recipe: Recipe
    loss: float | None
    losses: Mapping[int, float]
    tie: str = ""
    reasons: Mapping[str, str]


def key_of(recipe: Recipe) -> str:
    """Text that is equal for equal recipes, whatever the order of their keys."""
    return json.dumps(dict(recipe), sort_keys=True)


def restricted(recipe: Recipe, keys: Sequence[str]) -> dict[str, Any]:
    """The part of a recipe that these keys name."""
    return {key: recipe[key] for key in keys}


def rank(outcomes: Sequence[Outcome], *, ties: Sequence[str]) -> list[RankedRecipe]:
    """Recipes from best to worst, then those that are not complete in the order of the outcomes.

    Args:
        outcomes: One a run; in the order of the campaign file.
    """
    runs_of: dict[str, list[Outcome]] = {}
    for outcome in outcomes:
        runs_of.setdefault(key_of(outcome.recipe), []).append(outcome)
    complete: list[list[Outcome]] = []
    incomplete: list[list[Outcome]] = []
    for runs in runs_of.values():
        (incomplete if any(_why_not(run) for run in runs) else complete).append(runs)
    ordered = sorted(complete, key=lambda runs: (_mean(runs), *(_order(runs[0].ties.get(key)) for key in ties)))
    ranked = [
        _place(runs, number, _explain(ties, runs, behind) if behind else "")
        for number, (runs, behind) in enumerate(zip(ordered, [*ordered[1:], []], strict=False), start=1)
    ]
    return ranked + [_place(runs, None, "") for runs in incomplete]


def promote(places: Sequence[RankedRecipe], *, top: int, keys: Sequence[str]) -> list[dict[str, Any]]:
    """The parts of the best recipes that go on, best first, each once."""
    parts: dict[str, dict[str, Any]] = {}
    for place in places:
        if place.rank is not None:
            part = restricted(place.recipe, keys)
            parts.setdefault(key_of(part), part)
    return list(parts.values())[:top]


def too_few(stage: str, places: Sequence[RankedRecipe], least: int) -> str:
    """Why nothing is promoted, with what is missing and the way on."""
    complete = sum(place.rank is not None for place in places)
    missing = [f"{label}: {why}" for place in places for label, why in place.reasons.items()]
    listed = "".join(f"\n  {line}" for line in missing)
    return (
        f"stages.{stage}: {complete} recipes are complete and promote.min_ok is {least}, so none goes on; "
        f"without a loss:{listed}\n`llama-c4 resume` on the campaign's folder runs them again"
    )


def _why_not(run: Outcome) -> str:
    """Why a run has no loss to rank; empty where it has one."""
    if run.loss is None:
        return run.reason or "has no loss"
    return "" if math.isfinite(run.loss) else run.reason or f"its loss is {run.loss}"


def _mean(runs: Sequence[Outcome]) -> float:
    """Over seeds; the sum is exact, so that the order of the seeds does not matter."""
    return math.fsum(run.loss for run in runs if run.loss is not None) / len(runs)


def _order(value: Any) -> tuple[int, Any]:
    """A key by which values of a setting are sorted whatever their types: numbers, lists, texts, null."""
    if isinstance(value, (int, float)):
        return 0, value
    if isinstance(value, (list, tuple)):
        return 1, tuple(_order(item) for item in value)
    return (3, "") if value is None else (2, str(value))


def _explain(ties: Sequence[str], better: Sequence[Outcome], worse: Sequence[Outcome]) -> str:
    if _mean(better) != _mean(worse):
        return ""
    for key in ties:
        low, high = better[0].ties.get(key), worse[0].ties.get(key)
        if _order(low) != _order(high):
            return f"equal losses; lower {key}: {show(low)} before {show(high)}"
    return "equal losses and tie keys; the order of the campaign file"


def _place(runs: Sequence[Outcome], number: int | None, tie: str) -> RankedRecipe:
    return RankedRecipe(
        rank=number,
        recipe=runs[0].recipe,
        loss=None if number is None else _mean(runs),
        losses={run.seed: run.loss for run in runs if run.loss is not None and math.isfinite(run.loss)},
        tie=tie,
        reasons={run.label: why for run in runs if (why := _why_not(run))},
    )
