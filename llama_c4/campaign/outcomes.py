"""How the runs of a stage have ended, read from their folders alone; no torch, and no trust in what a job says."""

from __future__ import annotations

import math
from pathlib import Path

from llama_c4.campaign.definition import CampaignDefinition
from llama_c4.campaign.paths import stage_folder
from llama_c4.campaign.plans import PlannedRun, read_plan
from llama_c4.campaign.promotion import Outcome
from llama_c4.config.errors import CheckpointError
from llama_c4.metrics.formatting import percent
from llama_c4.results.run_summary import RunSummary, read_run


def read_summary(folder: Path, run: PlannedRun) -> RunSummary | None:
    """The run folder of a planned run; None while there is none."""
    try:
        return read_run(folder / run.run)
    except CheckpointError:
        return None


def outcome(run: PlannedRun, summary: RunSummary | None) -> Outcome:
    """How one run stands: its loss if it counts, or why it has none."""
    reason = why_not(run, summary)
    loss = None if reason or summary is None else summary.final_loss
    return Outcome(
        recipe=run.recipe,
        seed=run.seed,
        label=run.label,
        loss=loss,
        reason=reason,
        is_final=not reason or (summary is not None and bool(_divergence(summary))),
        ties=run.ties,
    )


def outcomes_of(definition: CampaignDefinition, folder: Path, stage: str, *, rounds: int = 1) -> list[Outcome]:
    """How the runs of the first rounds of a stage stand. Raises CheckpointError while one of them is not decided."""
    found: list[Outcome] = []
    for one in definition.rounds_of(stage)[:rounds]:
        plan = read_plan(folder, one.name)
        if plan is None:
            place = stage_folder(folder, one.name)
            raise CheckpointError(f"{place} has no plan.json: what comes before it was not decided")
        found += [outcome(run, read_summary(folder, run)) for run in plan]
    return found


def why_not(run: PlannedRun, summary: RunSummary | None) -> str:
    """Why a run's loss does not count; empty where it does."""
    if summary is None:
        return "was never started, or failed before its folder was made"
    if divergence := _divergence(summary):
        return divergence
    if summary.status.get("state") == "failed":
        return f"failed: {summary.status.get('message') or ''}"
    if summary.status.get("state") != "finished":
        done = percent(summary.targets, summary.total_targets)
        return f"is not finished: {summary.state}, {done} done"
    if summary.result.get("recipe_identity") != run.recipe_identity:
        return f"{summary.path} holds a run of another recipe"
    if summary.final_loss is None:
        return "finished without a final evaluation (evaluation.full_at_end=false)"
    return ""


def _divergence(summary: RunSummary) -> str:
    """How a run diverged, which it would do again; empty where it did not."""
    message, loss = str(summary.status.get("message") or ""), summary.final_loss
    if summary.is_diverged:
        return f"diverged: {message}" if message else "diverged: a loss or gradient norm is not finite"
    if summary.diverged_workers:
        return f"diverged: workers {', '.join(map(str, summary.diverged_workers))}"
    if loss is not None and not math.isfinite(loss):
        return f"finished with a loss over the validation split that is not finite ({loss})"
    return ""
