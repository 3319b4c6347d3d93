"""What came out of a campaign, for people and programs: every run, rankings, selections, cost; presets of what went on.

All of it is read from the files of the folder at the moment of asking, while the campaign goes on too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from llama_c4.campaign.driver import Campaign
from llama_c4.campaign.outcomes import outcome, read_summary
from llama_c4.campaign.paths import COMPARISON, PRESETS
from llama_c4.campaign.plans import PlannedRun, read_plan
from llama_c4.campaign.preset import preset_of
from llama_c4.campaign.promotion import RankedRecipe, rank
from llama_c4.campaign.race import Look, read_looks
from llama_c4.campaign.select import read_selection
from llama_c4.campaign.significance import Shown, shown
from llama_c4.config.formatting import now
from llama_c4.metrics.records import to_strict
from llama_c4.results.run_summary import RunSummary
from llama_c4.runtime.atomic_io import make_folder, write_json, write_text


@dataclass(frozen=True, kw_only=True)
class StageResult:
    """How a stage stands.

    Attributes:
        rounds: Name of its jobs → what they run, with the run folder where there is one; what is not decided is absent.
        places: The recipes as they rank now, in a race by the runs up to its last look.
        looks: Of a race.
        selection: The decision on it; None while there is none, and for the last stage.
    """

    name: str
    rounds: Mapping[str, Sequence[tuple[PlannedRun, RunSummary | None]]]
    places: Sequence[RankedRecipe]
    looks: Sequence[Look]
    selection: Mapping[str, Any] | None

    @property
    def runs(self) -> list[tuple[PlannedRun, RunSummary | None]]:
        return [run for runs in self.rounds.values() for run in runs]

    @property
    def promoted(self) -> Sequence[Mapping[str, Any]]:
        return self.selection["promoted"] if self.selection else ()

    @property
    def late(self) -> list[RankedRecipe]:
        """Recipes that have a rank now and had none when the decision was made; it stands without them."""
        if self.selection is None:
            return []
        missing = [place["recipe"] for place in self.selection["missing"]]
        return [place for place in self.places if place.rank is not None and dict(place.recipe) in missing]

    def said_of(self, recipe: Mapping[str, Any]) -> str:
        """What the last look of a race at a recipe said; empty where there was none."""
        said = [entry["said"] for look in self.looks for entry in look["recipes"] if entry["recipe"] == dict(recipe)]
        return said[-1] if said else ""

    def reasons_of(self, place: RankedRecipe) -> list[str]:
        """Why runs of a recipe have no loss, unless a look of the race said it."""
        reasons = [f"{label}: {why}" for label, why in place.reasons.items()]
        return [] if self.said_of(place.recipe) else reasons


@dataclass(frozen=True, kw_only=True)
class Cost:
    """What runs took, also those that failed."""

    runs: int
    targets: int
    training_hours: float
    elapsed_hours: float


def read_results(campaign: Campaign) -> list[StageResult]:
    """Every stage as it stands. Raises CheckpointError where a file of the campaign is damaged."""
    return [_stage_result(campaign, stage) for stage in campaign.definition.stages]


def _stage_result(campaign: Campaign, stage: str) -> StageResult:
    definition, folder = campaign.definition, campaign.folder
    plans = {one.name: read_plan(folder, one.name) for one in definition.rounds_of(stage)}
    rounds = {
        name: [(run, read_summary(folder, run)) for run in plan] for name, plan in plans.items() if plan is not None
    }
    looks = read_looks(folder, stage, definition.stages[stage].promote)
    seen = [outcome(*pair) for runs in list(rounds.values())[: max(1, len(looks))] for pair in runs]
    places = rank(seen, ties=definition.ties_of(stage))
    return StageResult(name=stage, rounds=rounds, places=places, looks=looks, selection=read_selection(folder, stage))


def shown_by(stages: Sequence[StageResult]) -> dict[str, Shown]:
    """Name of a stage → what it shows. The decisions of a race have their own reasons."""
    return shown({stage.name: (stage.places, () if stage.looks else stage.promoted) for stage in stages})


def cost_of(stages: Sequence[StageResult]) -> Cost:
    """Of all runs of some stages that were started."""
    runs = [summary for stage in stages for _, summary in stage.runs if summary is not None]
    return Cost(
        runs=len(runs),
        targets=sum(run.targets or 0 for run in runs),
        training_hours=sum(run.seconds("training_seconds") or 0 for run in runs) / 3600,
        elapsed_hours=sum(run.seconds("elapsed_seconds") or 0 for run in runs) / 3600,
    )


def write_results(campaign: Campaign, stages: Sequence[StageResult]) -> list[Path]:
    """Write comparison.json and the presets; the files."""
    written = [campaign.folder / COMPARISON]
    write_json(written[0], comparison(campaign, stages))
    presets = presets_of(campaign, stages)
    if presets:
        make_folder(campaign.folder / PRESETS)
    for stale in {p.stem for p in (campaign.folder / PRESETS).glob("*.yaml")} - presets.keys():
        (campaign.folder / PRESETS / f"{stale}.yaml").unlink()
    for name, text in presets.items():
        written.append(campaign.folder / PRESETS / f"{name}.yaml")
        write_text(written[-1], text)
    return written


def comparison(campaign: Campaign, stages: Sequence[StageResult]) -> dict[str, Any]:
    """Everything as plain values."""
    found = shown_by(stages)
    return {
        "campaign": campaign.definition.name,
        "folder": str(campaign.folder),
        "on": campaign.on,
        "time": now(),
        "stages": [_stage_tree(stage) | {"shown": found[stage.name].tree()} for stage in stages],
        "cost": dataclasses.asdict(cost_of(stages)),
    }


def _stage_tree(stage: StageResult) -> dict[str, Any]:
    return {
        "stage": stage.name,
        "runs": [_run_tree(run, summary) for run, summary in stage.runs],
        "ranking": [dataclasses.asdict(place) for place in stage.places],
        "looks": stage.looks,
        "selection": stage.selection,
        "late": [place.recipe for place in stage.late],
        "cost": dataclasses.asdict(cost_of([stage])),
    }


def _run_tree(run: PlannedRun, summary: RunSummary | None) -> dict[str, Any]:
    ended = outcome(run, summary)
    tree: dict[str, Any] = {
        "label": run.label,
        "run": run.run,
        "recipe": run.recipe,
        "seed": run.seed,
        "loss": ended.loss,
        "reason": ended.reason,
    }
    if summary is not None:
        tree |= {
            "state": summary.state,
            "best_subset_loss": summary.best_subset_loss,
            "num_parameters": summary.num_parameters,
            "targets": summary.targets,
            "total_targets": summary.total_targets,
            "targets_per_second": summary.rate,
            "training_seconds": summary.seconds("training_seconds"),
            "elapsed_seconds": summary.seconds("elapsed_seconds"),
            "peak_memory_bytes": summary.peak_memory_bytes,
        }
    return to_strict(tree)


def presets_of(campaign: Campaign, stages: Sequence[StageResult]) -> dict[str, str]:
    """Name → YAML text of a preset: of all recipes that went on, and of the best of the last stage."""
    found: dict[str, str] = {}
    for stage in stages:
        is_last = campaign.definition.next_stage(stage.name) is None
        seen: list[Mapping[str, Any]] = []
        for place in stage.places:
            part = {key: place.recipe[key] for key in campaign.definition.promoted_keys(stage.name)}
            is_wanted = place.rank == 1 if is_last else part in stage.promoted and part not in seen
            if place.rank is None or not is_wanted:
                continue
            seen.append(part)
            run = next(run for run, _ in stage.runs if run.recipe == place.recipe)
            name = f"{campaign.definition.name}-{stage.name}-{place.rank}"
            said = (
                f"Recipe {place.rank} of stage {stage.name} of campaign {campaign.definition.name}: {place.loss} nats."
            )
            found[name] = preset_of(campaign.folder / run.config, run.overrides, comment=said)
    return found
