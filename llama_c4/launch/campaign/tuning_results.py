"""The results of a tuning campaign: each arm's best settings at each size, and its difference from the baseline.

Losses, differences and speedups come only from the runs on new seeds, and only once all of a size's have ended. Those
runs form one `Study`, so `llama-c4 compare FOLDER/confirm/SIZE` gives the same intervals.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from llama_c4.launch.campaign.arms import ARM_KEY, LONG_KEY
from llama_c4.launch.campaign.driver import open_campaign
from llama_c4.launch.campaign.plans import PlannedRun, build_outcome, read_plan, read_summary
from llama_c4.launch.campaign.results import format_preset, write_comparison
from llama_c4.launch.campaign.tuning import Tuning, read_tuning
from llama_c4.launch.campaign.tuning_rounds import read_losses
from llama_c4.studies.ladder_search import SearchResult, SizeResult
from llama_c4.studies.results.final_losses import Recipe
from llama_c4.studies.results.pooling import list_pooling_warnings
from llama_c4.studies.results.run_summary import RunSummary
from llama_c4.studies.speedup import Speedup, estimate_speedups
from llama_c4.studies.stats.multiple_comparisons import Contrast
from llama_c4.studies.stats.scaling import TooFewRunsError
from llama_c4.studies.study import Study


@dataclass(frozen=True, kw_only=True)
class ArmResult:
    """An arm at one size. None means unknown; losses are in nats per token.

    Attributes:
        search: Its completed search at this size.
        settings: The searched settings' best values. For the baseline, a near-tie may have won on the new seeds.
        loss: The mean final loss on the new seeds.
        contrast: The test of that loss minus the baseline's.
        run: A run with these settings.
        remarks: The limits of the result, or the reason why there is none.
    """

    stage: str
    arm: str
    search: SizeResult | None = None
    settings: Mapping[str, float] = field(default_factory=dict)
    loss: float | None = None
    contrast: Contrast | None = None
    speedup: Speedup | None = None
    run: PlannedRun | None = None
    remarks: Sequence[str] = ()


@dataclass(frozen=True)
class TuningResults:
    """The current results of a tuning campaign.

    Attributes:
        rows: By size, and then by arm.
        studies: Stage → its runs on new seeds, for the stages in which all of them have ended.
        runs: Round name → its runs, with None for those that have not started. Rounds without a plan are omitted.
    """

    folder: Path
    tuning: Tuning
    searches: Mapping[str, SearchResult]
    rows: Sequence[ArmResult]
    studies: Mapping[str, Study]
    runs: Mapping[str, Sequence[tuple[PlannedRun, RunSummary | None]]]

    @property
    def is_finished(self) -> bool:
        return len(self.studies) == len(self.tuning.parameters)


def read_tuning_results(folder: Path) -> TuningResults:
    """Read a tuning campaign, which may still be running. Raises CheckpointError if a file is corrupt."""
    tuning = read_tuning(open_campaign(folder).definition, folder)
    searches = tuning.advance(read_losses(tuning, folder))
    rounds = [round_.name for stage in tuning.parameters for round_ in tuning.definition.list_rounds(stage)]
    runs = {
        name: [(run, read_summary(folder, run)) for run in plan]
        for name in rounds
        if (plan := read_plan(folder, name)) is not None
    }
    rows, studies = list[ArmResult](), {}
    for stage in tuning.parameters:
        stage_rows = [_describe_search(tuning, stage, arm, search) for arm, search in searches.items()]
        names = [round_.name for round_ in tuning.list_rounds(stage, is_confirmation=True)]
        confirmation = [pair for name in names for pair in runs.get(name, ())]
        if runs.keys() >= set(names) and all(build_outcome(*pair).is_final for pair in confirmation):
            studies[stage], stage_rows = _confirm(stage_rows, confirmation)
        else:
            stage_rows = [replace(row, remarks=[*row.remarks, "unfinished"]) for row in stage_rows]
        rows += stage_rows
    return TuningResults(folder, tuning, searches, rows, studies, runs)


def _describe_search(tuning: Tuning, stage: str, arm: str, search: SearchResult) -> ArmResult:
    size = next((size for size in search.sizes if size.parameters == tuning.parameters[stage]), None)
    if size is None or size.best is None:
        remarks = ["the search ended at a size where no run had a finite loss"] * (search.status == "failed")
        return ArmResult(stage=stage, arm=arm, search=size, remarks=remarks)
    remarks = [f"{key} is not bracketed: {reason}" for key, reason in size.unbracketed.items()]
    if tuning.search.predict and tuning.definition.next_stage(stage) is None:
        remarks.append("the settings are predicted, and not confirmed to be the best")
    return ArmResult(stage=stage, arm=arm, search=size, settings=size.best.settings, remarks=remarks)


def compare_arms(study: Study, labels: Mapping[str, Sequence[str]]) -> dict[str, tuple[str, Contrast | None]]:
    """Choose each arm's best recipe, and test it against the baseline's best.

    The tests are adjusted for all pairs of recipes, so they allow choosing the baseline's recipe by these losses.

    Args:
        labels: Arm → the labels of its recipes in the study; the baseline first.
    Returns:
        Arm → the label and the test, for the arms that have a recipe whose losses are all finite.
    """
    best = {arm: next((x for x in study.entries if x in options), None) for arm, options in labels.items()}
    reference = next(iter(best.values()))
    return {
        arm: (label, study.contrast(reference, label) if reference and label != reference else None)
        for arm, label in best.items()
        if label is not None
    }


def _confirm(
    rows: Sequence[ArmResult], runs: Sequence[tuple[PlannedRun, RunSummary | None]]
) -> tuple[Study, list[ArmResult]]:
    """Add the results of a size's runs on new seeds to its rows."""
    groups: dict[str, list[tuple[PlannedRun, RunSummary]]] = {}
    for run, summary in runs:
        assert summary is not None
        settings = (f"{key}={value:g}" for key, value in _select_settings(run).items())
        label = " ".join((run.recipe[ARM_KEY], *settings, *["(twice the tokens)"] * (LONG_KEY in run.recipe)))
        groups.setdefault(label, []).append((run, summary))
    recipes = []
    for label, group in groups.items():  # a run that stopped early counts as a failure, as one that diverged does
        losses = {run.seed: math.nan if (x := build_outcome(run, s).loss) is None else x for run, s in group}
        recipes.append(Recipe(label, dict[Any, float](losses), runs=[summary for _, summary in group]))
    study = Study(recipes, notes=list_pooling_warnings([run for recipe in recipes for run in recipe.runs]))
    first = {label: group[0][0] for label, group in groups.items()}
    labels = {row.arm: [label for label, run in first.items() if run.recipe[ARM_KEY] == row.arm] for row in rows}
    long = {label for label, run in first.items() if LONG_KEY in run.recipe}
    chosen = compare_arms(study, {arm: [x for x in options if x not in long] for arm, options in labels.items()})
    try:
        speedups = estimate_speedups(study, labels[rows[0].arm]) if long else {}
    except TooFewRunsError:
        speedups = dict.fromkeys(groups, Speedup(note="a run of the baseline has no final loss"))

    def complete(row: ArmResult) -> ArmResult:
        if row.arm not in chosen:
            outcomes = (build_outcome(*pair) for label in labels[row.arm][:1] for pair in groups[label])
            return replace(row, remarks=[*row.remarks, *(f"seed {o.seed} {o.reason}" for o in outcomes if o.reason)])
        label, contrast = chosen[row.arm]
        settings, speedup = _select_settings(first[label]), speedups.get(label) if contrast else None
        remarks = [*row.remarks, *["a near-tie of the tuning won on the new seeds"] * (settings != row.settings)]
        remarks += [f"speedup: {speedup.note}"] if speedup and speedup.note else []
        loss = study.entries[label].loss
        return replace(
            row, settings=settings, loss=loss, contrast=contrast, speedup=speedup, run=first[label], remarks=remarks
        )

    return study, list(map(complete, rows))


def _select_settings(run: PlannedRun) -> dict[str, float]:
    return {key: value for key, value in run.recipe.items() if key not in (ARM_KEY, LONG_KEY)}


def results_to_json(results: TuningResults) -> dict[str, Any]:
    """Convert the results to JSON values. Unknown values are null."""
    tuning = results.tuning
    rows = [
        {
            "stage": row.stage,
            "parameters": tuning.parameters[row.stage],
            "tokens": tuning.tokens[row.stage],
            "arm": row.arm,
            "settings": row.settings,
            "loss": row.loss,
            "difference": row.contrast and row.contrast.difference.mean,
            "interval": row.contrast and row.contrast.interval,
            "p": row.contrast and row.contrast.p,
            "speedup": row.speedup and asdict(row.speedup),
            "optimum": row.search and row.search.optimum,
            "tuning_runs": row.search and len(row.search.losses),
            "remarks": row.remarks,
        }
        for row in results.rows
    ]
    arms = [
        {"name": name, "tuning_cost": results.searches[name].cost, "varied": arm.varied, "notes": arm.notes}
        for name, arm in tuning.arms.items()
    ]
    return {"campaign": tuning.definition.name, "finished": results.is_finished, "arms": arms, "results": rows}


def write_tuning_results(results: TuningResults) -> None:
    """Write comparison.json, and a preset of each arm's best settings at each size."""
    presets, arms = {}, list(results.tuning.arms)
    for row in results.rows:
        if row.run is not None:
            name = f"{row.stage}-{row.arm if row.arm.isidentifier() else f'arm-{arms.index(row.arm)}'}"
            comment = f"Campaign {results.tuning.definition.name}: {name}, {row.loss} nats on new seeds."
            presets[name] = format_preset(results.folder / row.run.config, row.run.overrides, comment=comment)
    write_comparison(results.folder, results_to_json(results), presets)
