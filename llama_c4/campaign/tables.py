"""What the commands of a campaign print: plain tables, aligned on a terminal and elsewhere alike."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from llama_c4.campaign.candidates import words_of
from llama_c4.campaign.outcomes import outcome
from llama_c4.campaign.race import risk_lines
from llama_c4.campaign.results import StageResult, cost_of, shown_by
from llama_c4.campaign.significance import Shown, is_part
from llama_c4.config.formatting import counted
from llama_c4.launch.stages import SlotStatus
from llama_c4.metrics import formatting
from llama_c4.metrics.formatting import aligned
from llama_c4.studies.ranking import with_reach


def recipe_words(recipe: Mapping[str, Any]) -> str:
    return " ".join(words_of(recipe))


def status_table(statuses: Sequence[SlotStatus], stages: Sequence[StageResult]) -> str:
    """How many slots of each stage are in which state, then every slot."""
    states: dict[str, Counter[str]] = {}
    for status in statuses:
        states.setdefault(status.stage, Counter())[status.state] += 1
    summary = [(stage, ", ".join(f"{n} {state}" for state, n in found.items())) for stage, found in states.items()]
    rows = [("stage", "slot", "state", "starts", "job", "done", "loss", "run", "reason")]
    for status in statuses:
        rows.append(
            (status.stage, str(status.slot), status.state, str(status.starts), status.job or "", *_run(status, stages))
        )
    races = [race for stage in stages if (race := _race(stage))]
    return "\n\n".join([aligned(summary), aligned(rows), *races])


def _race(stage: StageResult) -> str:
    """What the looks of a race said of each recipe; empty without one."""
    said = {recipe_words(place.recipe): stage.said_of(place.recipe) for place in stage.places if stage.looks}
    lines = [*(f"{recipe}: {what}" for recipe, what in said.items()), *risk_lines(stage.looks)]
    return "\n".join(formatting.printable(f"{stage.name}: {line}") for line in lines)


def _run(status: SlotStatus, stages: Sequence[StageResult]) -> tuple[str, str, str, str]:
    """Progress, loss, name and reason of the run of a slot; of a selection, its reason alone."""
    runs = next((stage.rounds[status.stage] for stage in stages if status.stage in stage.rounds), ())
    first_line = status.reason.splitlines()[0] if status.reason else ""
    if status.slot >= len(runs):
        return "", "", "", formatting.printable(first_line)
    run, summary = runs[status.slot]
    ended = outcome(run, summary)
    done = "" if summary is None else formatting.percent(summary.targets, summary.total_targets)
    is_over = status.state in ("failed", "diverged", "cancelled")
    reason = (ended.reason or first_line) if is_over else first_line
    return done, formatting.loss(ended.loss), run.label, formatting.printable(reason)


def ranking_table(stages: Sequence[StageResult]) -> str:
    """The recipes of each stage, best first, what went on, what decided ties, and what is missing and why."""
    found = shown_by(stages)
    parts = [_stage_ranking(stage, found[stage.name]) for stage in stages if stage.runs]
    cost = cost_of(stages)
    hours = f"{cost.training_hours:.3g} hours of training, {cost.elapsed_hours:.3g} in all"
    return "\n\n".join(
        [*parts, f"cost: {counted(cost.runs, 'run')}, {formatting.count(cost.targets)} targets, {hours}"]
    )


def _stage_ranking(stage: StageResult, found: Shown) -> str:
    rows = [("rank", "loss", "best subset", "recipe", "")]
    for place in stage.places:
        rank = "–" if place.rank is None else str(place.rank)
        goes_on = "goes on" if went_on(place.recipe, stage) else ""
        said = "; ".join(filter(None, [stage.said_of(place.recipe) or goes_on, place.tie, *stage.reasons_of(place)]))
        rows.append(
            (
                rank,
                with_reach(found.of(place.recipe)),
                formatting.loss(best_subset(stage, place.recipe)),
                recipe_words(place.recipe),
                said,
            )
        )
    late = [f"came after the selection, which stands: {recipe_words(place.recipe)}" for place in stage.late]
    return "\n".join(
        [f"stage {stage.name}", aligned(rows), *late, *risk_lines(stage.looks), *map(formatting.printable, found.said)]
    )


def went_on(recipe: Mapping[str, Any], stage: StageResult) -> bool:
    return any(is_part(part, recipe) for part in stage.promoted)


def best_subset(stage: StageResult, recipe: Mapping[str, Any]) -> float | None:
    """Least subset loss over the runs of a recipe; another number than the one that ranks, and never mixed with it."""
    losses = [s.best_subset_loss for run, s in stage.runs if run.recipe == recipe and s is not None]
    return min((loss for loss in losses if loss is not None), default=None)
