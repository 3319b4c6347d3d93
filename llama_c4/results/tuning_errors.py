"""Give the recipes that `llama-c4 tune` has chosen their tuning error and confidence level, from the study's files."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.formatting import escape_control_characters, format_count
from llama_c4.results.ladder_search import Axis, Candidate, compute_tuning_error
from llama_c4.results.loss_table.columns import BIAS_HEADING, CONFIDENCE_HEADING, TUNING_ERROR_HEADING
from llama_c4.results.runs.final_losses import Recipe, drop_biased_runs, group_by_recipe
from llama_c4.results.runs.run_summary import RunSummary, read_run
from llama_c4.results.stats.distributions import DEFAULT_CONFIDENCE
from llama_c4.runtime.atomic_io import read_json
from llama_c4.storage.checkpoint.paths import CONFIG_FILE, LOSSES_FILE, SEARCH_FILE, find_tuning_folder, is_tuning_run
from llama_c4.storage.study_losses import read_run_entries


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
    entries = read_run_entries(folder)
    if entries is None:
        return _derive_legacy_records(folder)
    records: dict[Path, _Record] = {}
    for entry in entries:
        if entry.tuning_error is None or entry.confidence is None:
            continue
        record = _Record(entry.role == "confirm", entry.confidence, entry.tuning_error, entry.is_bracketed)
        run_dir = folder / entry.run
        records[run_dir] = max(record, records.get(run_dir, record))
    return records


def _derive_legacy_records(folder: Path) -> dict[Path, _Record]:
    """Derive the records of a study of version 0.9, which has stored only the losses of its searches."""
    records = {}
    for role in ("confirm", "long"):
        for plan_file in sorted(folder.glob(f"stages/*@{role}/plan.json")):
            stage = plan_file.parent.name.removesuffix(f"@{role}")
            with _open_json(plan_file) as plan:
                arms = {folder / run["run"]: str(run["recipe"]["arm"]) for run in plan["runs"]}
            errors = {arm: _compute_legacy_error(folder, stage, arm) for arm in set(arms.values())}
            for run_dir, arm in arms.items():
                records[run_dir] = _Record(role == "confirm", DEFAULT_CONFIDENCE, errors[arm])
    return records


def _compute_legacy_error(folder: Path, stage: str, arm: str) -> float:
    """Compute an arm's tuning error at one size from the losses of its search."""
    with _open_json(folder / SEARCH_FILE) as search:
        sizes = {size["stage"]: size for size in search["sizes"]}
        arms = {entry["name"]: entry for entry in search["arms"]}
        parameters = sizes[stage]["parameters"]
        axes = [Axis(**axis) for axis in arms[arm]["axes"]]

    rounds = _list_legacy_rounds(folder, stage)
    losses: dict[Candidate, float] = {}
    for round_folder in rounds:
        with _open_json(round_folder / LOSSES_FILE) as runs:
            for run in runs:
                loss = math.inf if run["diverged"] else run["loss"]
                if run["recipe"]["arm"] == arm and loss is not None:
                    values = tuple((axis.key, float(run["recipe"][axis.key])) for axis in axes)
                    losses[Candidate(parameters, values)] = float(loss)
    if not any(map(math.isfinite, losses.values())):
        raise CheckpointError(f"{rounds[0] / LOSSES_FILE} is corrupt (no loss of {arm!r}). Restore the original.")
    best = min(losses, key=lambda candidate: losses[candidate])
    return compute_tuning_error(axes, best, losses)


def _list_legacy_rounds(folder: Path, stage: str) -> list[Path]:
    """List the folders of a finished search's rounds that have runs: STAGE, STAGE@2 and so on."""
    rounds = [folder / "stages" / stage]
    while (next_round := folder / "stages" / f"{stage}@{len(rounds) + 1}").is_dir():
        with _open_json(next_round / "plan.json") as plan:
            if not plan["runs"]:  # its losses may be written long after the confirmation has started
                break
        rounds.append(next_round)
    return rounds


@contextmanager
def _open_json(path: Path) -> Iterator[Any]:
    """Yield a file's content, and report an error in using it as corruption of that file."""
    content = read_json(path)
    try:
        yield content
    except (KeyError, TypeError, ValueError, ConfigError) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else str(error)
        raise CheckpointError(
            f"{path} is corrupt ({reason}), so the tuning error of the study's runs is unknown. Restore the original."
        ) from error
