"""Give the recipes that `llama-c4 tune` has chosen their tuning error and confidence level, from the study's files."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from llama_c4.config.formatting import escape_control_characters, format_count
from llama_c4.results.loss_table.names import BIAS_HEADING, CONFIDENCE_HEADING, TUNING_ERROR_HEADING
from llama_c4.results.runs.final_losses import Recipe, drop_biased_runs, group_by_recipe
from llama_c4.results.runs.run_summary import RunSummary, read_run
from llama_c4.storage.checkpoint.paths import CONFIG_FILE, find_tuning_folder, is_tuning_run
from llama_c4.storage.study_losses import read_run_entries
from llama_c4.storage.study_migration import SearchLosses
lazy from llama_c4.results.ladder_search import INTERACTION_ERROR, Axis, Candidate, compute_tuning_error


class _Record(NamedTuple):
    """A study's record of a run on a new seed. Of several records for one recipe, the greatest applies.

    Attributes:
        is_confirmation: False for a longer run, which has the tuning error of a smaller token budget.
    """

    is_confirmation: bool
    confidence: float
    tuning_error: float
    is_bracketed: bool = True


def add_tuning_errors(recipes: Sequence[Recipe]) -> list[Recipe]:
    """Set `tuning_error`, `confidence` and `is_bracketed` of each recipe that a study has run on new seeds.

    Raises:
        CheckpointError: A file of such a study is corrupt.
    """
    read_records = cache(_read_records)
    completed = []
    for recipe in recipes:
        records = []
        for run in recipe.runs:
            if folder := _find_confirming_study(run.path):
                records += _select_records(run.path, read_records(folder))
        if records:
            record = max(records)
            recipe = replace(
                recipe, tuning_error=record.tuning_error, confidence=record.confidence, is_bracketed=record.is_bracketed
            )
        completed.append(recipe)
    return completed


def build_tuning_columns(runs: Sequence[RunSummary]) -> dict[str, dict[Path, object]]:
    """Build the columns that a loss table needs for the runs of a study, as heading → run folder → value."""
    columns: dict[str, dict[Path, object]] = {}
    unbiased = {run.path for run in drop_biased_runs(runs)}
    if len(unbiased) < len(runs):
        columns[BIAS_HEADING] = {run.path: run.path not in unbiased for run in runs}
    if not _has_confirming_run(runs):
        return columns
    columns[TUNING_ERROR_HEADING] = {}
    columns[CONFIDENCE_HEADING] = {}
    for recipe in add_tuning_errors(group_by_recipe(runs)):
        for run in recipe.runs:
            columns[TUNING_ERROR_HEADING][run.path] = recipe.tuning_error
            columns[CONFIDENCE_HEADING][run.path] = recipe.confidence
    return columns


def list_tuning_warnings(recipes: Sequence[Recipe]) -> list[str]:
    """Warn if a comparison with a study's runs lacks a tuning error or a bracket, or mixes confidence levels."""
    if len(recipes) < 2:
        return []
    warnings = []
    untuned = [recipe for recipe in recipes if not recipe.tuning_error]
    if len(untuned) == len(recipes):
        untuned = [recipe for recipe in recipes if _has_confirming_run(recipe.runs)]
    if untuned:
        warnings.append(
            f"no tuning error is included for {format_count(len(untuned), 'recipe')}, such as {untuned[0].label}; "
            "a study records it only for the settings that it has confirmed"
        )
    if unbracketed := [recipe.label for recipe in recipes if not recipe.is_bracketed]:
        warnings.append(
            f"the study has not bracketed the optimum of {', '.join(unbracketed)}, so a higher loss is no verdict on "
            "that arm; `llama-c4 report` on the study shows how to continue"
        )
    confidence = max(recipe.confidence for recipe in recipes)
    labels = [recipe.label for recipe in recipes if recipe.confidence == confidence]
    if len(labels) < len(recipes):
        warnings.append(f"only comparisons with these recipes have {confidence:.0%} CIs: {', '.join(labels)}")
    return [escape_control_characters(warning) for warning in warnings]


def list_omission_warnings(run_dirs: Sequence[Path]) -> list[str]:
    """Return the warning of a test that cannot include the tuning error, if any of its runs has one."""
    if not any(map(_find_confirming_study, run_dirs)):
        return []
    return ["the tuning error is not included, so this result holds only for the settings that `tune` has chosen"]


def _has_confirming_run(runs: Sequence[RunSummary]) -> bool:
    return any(_find_confirming_study(run.path) for run in runs)


def _find_confirming_study(run_dir: Path) -> Path | None:
    """Return the folder of the study that contains a run, unless the run is part of its search."""
    return None if is_tuning_run(run_dir) else find_tuning_folder(run_dir)


def _select_records(run_dir: Path, records: Mapping[Path, _Record]) -> list[_Record]:
    """Select a run's record or, for a run that the user has added, those of its recipe in the same folder."""
    if run_dir in records:
        return [records[run_dir]]
    recipe = read_run(run_dir).recipe
    siblings = [path for path in records if path.parent == run_dir.parent and (path / CONFIG_FILE).is_file()]
    return [records[path] for path in siblings if read_run(path).recipe == recipe]


def _read_records(folder: Path) -> dict[Path, _Record]:
    """Read run folder → record."""
    records: dict[Path, _Record] = {}
    for entry in read_run_entries(folder, _estimate_error):
        if entry.tuning_error is None or entry.confidence is None:
            continue
        tuning_error = entry.tuning_error
        if entry.interaction_error and entry.interaction_error != INTERACTION_ERROR:  # as the study's report has it
            tuning_error = math.sqrt(tuning_error**2 - entry.interaction_error**2 + INTERACTION_ERROR**2)
        record = _Record(entry.role == "confirm", entry.confidence, tuning_error, entry.is_bracketed)
        run_dir = folder / entry.run
        records[run_dir] = max(record, records.get(run_dir, record))
    return records


def _estimate_error(stored_axes: Sequence[Mapping[str, Any]], runs: SearchLosses) -> float:
    """Compute the tuning error of a search's best run."""
    axes = [Axis(**axis) for axis in stored_axes]
    losses: dict[Candidate, float] = {}
    for settings, loss in runs:
        values = tuple((axis.key, float(settings[axis.key])) for axis in axes)
        losses[Candidate(1, values)] = loss  # all runs have one size, which does not affect the error
    best = min(losses, key=lambda candidate: losses[candidate])
    return compute_tuning_error(axes, best, losses)
