"""Convert the record of an earlier study to the entries of today's losses.json, without writing.

Version 0.9 has no such file. It has a folder for each round: STAGE, STAGE@2, …, STAGE@confirm and STAGE@long.

search.json                the stages in `sizes`, and each arm's axes
stages/ROUND/plan.json     the round's runs
stages/ROUND/losses.json   the losses of a search's round, once it has ended
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.runtime.atomic_io import read_json
from llama_c4.runtime.file_lookup import exists
from llama_c4.storage.checkpoint.paths import LOSSES_FILE, SEARCH_FILE

SearchLosses = Sequence[tuple[Mapping[str, float], float]]
"""The settings and the loss of each run of one arm's search at one stage. A diverged run has an infinite loss."""
ErrorEstimator = Callable[[Sequence[Mapping[str, Any]], SearchLosses], float]
"""Computes a tuning error from the fields of each searched `Axis` and the search's losses."""

CONFIDENCE = 0.95
"""The level of all intervals in such a study."""


def read_unrecorded_interaction_error(study: Path) -> float:
    """Read the part of a study's tuning errors that allows for interactions, which 0.22 and earlier did not record."""
    with _open_json(study / SEARCH_FILE) as stored:
        search = stored.get("definition", {}).get("search") or {}
        return 0.003 if search.get("interactions") else 0.0


def read_baseline_arm(study: Path) -> str | None:
    """Read the name of a study's first arm. Version 0.9 lists the arms once, and later ones for each stage."""
    with _open_json(study / SEARCH_FILE) as stored:
        arms = [arm["name"] for arm in stored.get("arms", ())]
        for stage in stored.get("stages", {}).values():
            arms += stage["axes"]
        return next(iter(arms), None)


def convert_runs(study: Path, estimate_error: ErrorEstimator | None) -> list[dict[str, Any]]:
    """List the fields of each `RunEntry`; empty for a study in today's format. Raises CheckpointError if corrupt."""
    search_file = study / SEARCH_FILE
    if not exists(search_file):  # the study is just being set up
        return []
    with _open_json(search_file) as search:
        stages = [size["stage"] for size in search.get("sizes", ())]
        axes = {arm["name"]: arm["axes"] for arm in search.get("arms", ())}

    entries = []
    for stage in stages:
        new_seed_runs = _convert_round(study, stage, f"{stage}@confirm", "confirm")
        new_seed_runs += _convert_round(study, stage, f"{stage}@long", "long")
        searched = _convert_search(study, stage, has_ended=bool(new_seed_runs))
        if estimate_error is not None:
            for entry in new_seed_runs:
                losses = _list_losses(study, searched, entry["arm"])
                with _report_corruption(search_file):
                    entry["tuning_error"] = estimate_error(axes[entry["arm"]], losses)
                entry["confidence"] = CONFIDENCE
        entries += searched + new_seed_runs
    return entries


def _convert_search(study: Path, stage: str, *, has_ended: bool) -> list[dict[str, Any]]:
    """Convert the rounds of a stage's search. If it has ended, each round that has runs must have their losses."""
    entries = []
    round_name = stage
    number = 1
    while runs := _convert_round(study, stage, round_name, "tuning"):
        path = study / "stages" / round_name / LOSSES_FILE
        if has_ended or exists(path):
            with _open_json(path) as records:
                outcomes = {record["run"]: _convert_outcome(record) for record in records}
            for run in runs:
                run["outcome"] = outcomes.get(run["run"])
        entries += runs
        number += 1
        round_name = f"{stage}@{number}"
    return entries


def _convert_round(study: Path, stage: str, round_name: str, role: str) -> list[dict[str, Any]]:
    path = study / "stages" / round_name / "plan.json"
    if not exists(path):
        return []
    entries = []
    with _open_json(path) as plan:
        for run in plan["runs"]:
            entry = {
                "run": run["run"],
                "stage": stage,
                "arm": run["recipe"]["arm"],
                "role": role,
                "settings": select_searched_settings(run["recipe"]),
                "seed": run["seed"],
                "outcome": None,
                "tuning_error": None,
                "confidence": None,
            }
            entries.append(entry)
    return entries


def select_searched_settings(recipe: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in recipe.items() if key not in ("arm", "long")}


def _convert_outcome(record: Mapping[str, Any]) -> dict[str, Any]:
    if record["diverged"]:
        return {"state": "diverged", "reason": "diverged or failed"}
    if record["loss"] is None:
        return {"state": "stopped early", "reason": "stopped early"}
    return {"state": "finished", "loss": float(record["loss"])}


def _list_losses(study: Path, searched: Sequence[Mapping[str, Any]], arm: str) -> SearchLosses:
    losses = []
    for entry in searched:
        outcome = entry["outcome"]
        if entry["arm"] == arm and outcome and outcome["state"] != "stopped early":
            losses.append((entry["settings"], outcome.get("loss", math.inf)))
    if not any(math.isfinite(loss) for _, loss in losses):
        raise CheckpointError(f"{study / 'stages'} is corrupt (no loss of {arm!r}). Restore the original.")
    return losses


@contextmanager
def _open_json(path: Path) -> Iterator[Any]:
    content = read_json(path)
    with _report_corruption(path):
        yield content


@contextmanager
def _report_corruption(path: Path) -> Iterator[None]:
    try:
        yield
    except (AttributeError, KeyError, TypeError, ValueError, ConfigError) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else str(error)
        raise CheckpointError(f"{path} is corrupt ({reason}). Restore the original.") from error
