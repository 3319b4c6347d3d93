"""The plain-text tables of the campaign commands, aligned the same way on a terminal and in a file."""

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
    """Format the number of jobs per state for each stage, followed by one row per job."""
    states: dict[str, Counter[str]] = {}
    for status in statuses:
        states.setdefault(status.stage, Counter())[status.state] += 1
    summary = [(stage, ", ".join(f"{n} {state}" for state, n in counts.items())) for stage, counts in states.items()]
    rows = [("stage", "slot", "state", "attempts", "job", "done", "loss", "run", "reason")]
    for status in statuses:
        rows.append(
            (
                status.stage,
                str(status.slot),
                status.state,
                str(status.starts),
                status.job or "",
                *_format_run_columns(status, stages),
            )
        )
    races = [race for stage in stages if (race := _format_race(stage))]
    return "\n\n".join([aligned(summary), aligned(rows), *races])


def _format_race(stage: StageResult) -> str:
    """Format a race's verdict on each recipe, or return "" if the stage is not a race."""
    verdicts = {recipe_words(entry.recipe): stage.get_verdict(entry.recipe) for entry in stage.places if stage.looks}
    lines = [*(f"{recipe}: {verdict}" for recipe, verdict in verdicts.items()), *risk_lines(stage.looks)]
    return "\n".join(formatting.printable(f"{stage.name}: {line}") for line in lines)


def _format_run_columns(status: SlotStatus, stages: Sequence[StageResult]) -> tuple[str, str, str, str]:
    """Return the progress, loss, label and reason of a job's run. A selection job has only a reason."""
    runs = next((stage.rounds[status.stage] for stage in stages if status.stage in stage.rounds), ())
    first_line = status.reason.splitlines()[0] if status.reason else ""
    if status.slot >= len(runs):
        return "", "", "", formatting.printable(first_line)
    run, summary = runs[status.slot]
    run_outcome = outcome(run, summary)
    done = "" if summary is None else formatting.percent(summary.targets, summary.total_targets)
    has_failed = status.state in ("failed", "diverged", "cancelled")
    reason = (run_outcome.reason or first_line) if has_failed else first_line
    return done, formatting.loss(run_outcome.loss), run.label, formatting.printable(reason)


def ranking_table(stages: Sequence[StageResult]) -> str:
    """Format each stage's ranking with its promotions, tie-breaks and missing runs, followed by the total cost."""
    significance = shown_by(stages)
    parts = [_format_stage_ranking(stage, significance[stage.name]) for stage in stages if stage.runs]
    cost = cost_of(stages)
    hours = f"{cost.training_hours:.3g} hours of training, {cost.elapsed_hours:.3g} in total"
    return "\n\n".join(
        [*parts, f"cost: {counted(cost.runs, 'run')}, {formatting.count(cost.targets)} targets, {hours}"]
    )


def _format_stage_ranking(stage: StageResult, significance: Shown) -> str:
    rows = [("rank", "loss", "best subset", "recipe", "")]
    for entry in stage.places:
        rank = "–" if entry.rank is None else str(entry.rank)
        promoted = "promoted" if went_on(entry.recipe, stage) else ""
        remarks = "; ".join(
            filter(None, [stage.get_verdict(entry.recipe) or promoted, entry.tie, *stage.list_reasons(entry)])
        )
        rows.append(
            (
                rank,
                with_reach(significance.of(entry.recipe)),
                formatting.loss(best_subset(stage, entry.recipe)),
                recipe_words(entry.recipe),
                remarks,
            )
        )
    late = [f"finished after the selection, which is final: {recipe_words(entry.recipe)}" for entry in stage.late]
    return "\n".join(
        [
            f"stage {stage.name}",
            aligned(rows),
            *late,
            *risk_lines(stage.looks),
            *map(formatting.printable, significance.said),
        ]
    )


def went_on(recipe: Mapping[str, Any], stage: StageResult) -> bool:
    return any(is_part(partial_recipe, recipe) for partial_recipe in stage.promoted)


def best_subset(stage: StageResult, recipe: Mapping[str, Any]) -> float | None:
    """Return the lowest validation-subset loss among a recipe's runs. It is never used for ranking."""
    losses = [s.best_subset_loss for run, s in stage.runs if run.recipe == recipe and s is not None]
    return min((loss for loss in losses if loss is not None), default=None)
