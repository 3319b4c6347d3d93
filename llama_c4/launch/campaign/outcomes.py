"""Read the outcomes of a campaign stage's runs from their run folders, ignoring job states. Does not import torch."""

from __future__ import annotations

import math
from pathlib import Path

from llama_c4.config.errors import CheckpointError
from llama_c4.config.formatting import format_percent
from llama_c4.launch.campaign.paths import stage_folder
from llama_c4.launch.campaign.plans import PlannedRun, read_plan
from llama_c4.launch.campaign.promotion import Outcome
from llama_c4.launch.campaign.schema import CampaignDefinition
from llama_c4.studies.results.run_summary import RunSummary, read_run


def read_summary(folder: Path, run: PlannedRun) -> RunSummary | None:
    """Read the summary of a planned run, or return None if its run folder does not exist yet."""
    try:
        return read_run(folder / run.run)  # `run.run`: the run folder, relative to the campaign's folder
    except CheckpointError:
        return None


def build_outcome(run: PlannedRun, summary: RunSummary | None) -> Outcome:
    """Build a run's outcome: its final loss, or the reason why it has no valid loss."""
    reason = explain_missing_loss(run, summary)
    loss = None if reason or summary is None else summary.final_loss
    return Outcome(
        recipe=run.recipe,
        seed=run.seed,
        label=run.label,
        loss=loss,
        reason=reason,
        is_final=not reason or (summary is not None and bool(_describe_divergence(summary))),
        ties=run.ties,  # values of the tie-breaker settings
    )


def read_outcomes(definition: CampaignDefinition, folder: Path, stage: str, *, rounds: int = 1) -> list[Outcome]:
    """Read the outcomes of the runs in a stage's first `rounds` rounds.

    Only a race (a stage that adds seeds in rounds and eliminates configurations in between) has more than one round.

    Raises:
        CheckpointError: A round has no plan.json (its list of runs) yet.
    """
    outcomes: list[Outcome] = []
    for round_ in definition.list_rounds(stage)[:rounds]:
        plan = read_plan(folder, round_.name)
        if plan is None:
            path = stage_folder(folder, round_.name)
            raise CheckpointError(
                f"{path} has no plan.json, because the selection job that writes it has not succeeded yet."
            )
        outcomes += [build_outcome(run, read_summary(folder, run)) for run in plan]
    return outcomes


def explain_missing_loss(run: PlannedRun, summary: RunSummary | None) -> str:
    """Return the reason why a run has no valid final loss, or "" if it has one."""
    if summary is None:
        return "never started, failed before creating its run folder, or was deleted"
    if divergence := _describe_divergence(summary):
        return divergence
    if summary.status.get("state") == "failed":
        return f"failed: {summary.status.get('message') or ''}"
    if summary.status.get("state") != "finished":
        progress = format_percent(summary.targets, summary.total_targets)  # `targets` counts tokens
        return f"not finished: {summary.state}, {progress} done"
    if summary.result.get("recipe_identity") != run.recipe_identity:  # hash of the settings that affect the result
        return f"{summary.path} holds a run of another recipe"
    if summary.final_loss is None:
        return "finished without a final evaluation (evaluation.full_at_end=false)"
    return ""


def _describe_divergence(summary: RunSummary) -> str:
    """Describe a run's divergence, which a rerun would repeat. Return "" if it did not diverge."""
    message, loss = str(summary.status.get("message") or ""), summary.final_loss
    if summary.is_diverged:
        return f"diverged: {message}" if message else "diverged: a loss or gradient norm is not finite"
    if summary.diverged_workers:
        return f"diverged: workers {', '.join(map(str, summary.diverged_workers))}"
    if loss is not None and not math.isfinite(loss):
        return f"finished with a non-finite validation loss ({loss})"
    return ""
