"""Read and write a campaign stage's candidates (the runs it could train) and its plan (the runs it does train)."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from llama_c4.config.compose import to_yaml
from llama_c4.config.errors import CheckpointError
from llama_c4.config.identity import recipe_identity
from llama_c4.launch.campaign.candidates import CandidateRun, describe_candidates
from llama_c4.launch.campaign.paths import candidates_file, plan_file, runs_folder, stage_folder
from llama_c4.launch.campaign.promotion import restrict_recipe, serialize_recipe
from llama_c4.launch.stored_jobs import store_jobs
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json, write_text


@dataclass(frozen=True, kw_only=True)
class PlannedRun:
    """A run of a stage, as stored in candidates.json and plan.json.

    Attributes:
        config: Path of the resolved config, relative to the campaign's folder.
        run: Path of the run folder, relative to the campaign's folder.
        recipe: The run's configuration: the values of the swept settings, without the seed.
        ties: Key → value of the settings that break ties between equal losses.
        recipe_identity: Hash of all settings in the config that affect the result.
    """

    config: str
    label: str
    run: str
    recipe: Mapping[str, Any]
    seed: int
    ties: Mapping[str, Any]
    recipe_identity: str
    overrides: Sequence[str]


def write_candidates(
    folder: Path, stage: str, candidates: Sequence[CandidateRun], *, ties: tuple[str, ...]
) -> list[PlannedRun]:
    """Write the resolved config of each candidate, and then the list of candidates.

    Args:
        folder: The campaign's folder.
        ties: The keys of the settings that break ties between equal losses.
    """
    make_folder(stage_folder(folder, stage))
    make_folder(stage_folder(folder, stage) / "configs")
    planned = []
    for index, candidate in enumerate(candidates):
        path = stage_folder(folder, stage) / "configs" / f"{index:03d}.yaml"
        write_text(path, to_yaml(candidate.config))
        planned.append(
            PlannedRun(
                config=str(path.relative_to(folder)),
                label=candidate.label,
                run=str((runs_folder(folder, stage) / candidate.label).relative_to(folder)),
                recipe=candidate.recipe,
                seed=candidate.seed,
                ties=candidate.get_settings(ties),
                recipe_identity=recipe_identity(candidate.config),
                overrides=candidate.overrides,
            )
        )
    store_jobs(stage_folder(folder, stage), describe_candidates(candidates))
    write_json(candidates_file(folder, stage), _to_dict(planned))
    return planned


def read_candidates(folder: Path, stage: str) -> list[PlannedRun]:
    """Read all candidates of a stage. Raises CheckpointError if the file is missing or corrupt."""
    return _read_runs(candidates_file(folder, stage))


def write_plan(folder: Path, stage: str, runs: Sequence[PlannedRun]) -> None:
    """Write a stage's plan, in which job k trains entry k."""
    write_json(plan_file(folder, stage), _to_dict(runs))


def read_plan(folder: Path, stage: str) -> list[PlannedRun] | None:
    """Read a stage's plan, or return None if it is not decided yet. Raises CheckpointError if it is corrupt."""
    return _read_runs(plan_file(folder, stage)) if plan_file(folder, stage).exists() else None


def select_candidates(
    folder: Path, stage: str, recipes: Sequence[Mapping[str, Any]], *, keys: Sequence[str], seeds: Sequence[int]
) -> list[PlannedRun]:
    """Return the candidates of a stage that match one of `recipes` and `seeds`, in the order of `recipes`.

    Args:
        recipes: The selected configurations, each as swept key → value.
        keys: The settings that each of `recipes` contains. Candidates are matched on these settings only.
    """
    runs_by_recipe: dict[str, list[PlannedRun]] = {}
    for run in read_candidates(folder, stage):
        if run.seed in seeds:
            runs_by_recipe.setdefault(serialize_recipe(restrict_recipe(run.recipe, keys)), []).append(run)
    return [run for recipe in recipes for run in runs_by_recipe[serialize_recipe(recipe)]]


def _to_dict(runs: Sequence[PlannedRun]) -> dict[str, Any]:
    return {"runs": [dataclasses.asdict(run) for run in runs]}


def _read_runs(path: Path) -> list[PlannedRun]:
    try:
        return [PlannedRun(**entry) for entry in read_json(path)["runs"]]
    except (TypeError, KeyError) as error:
        raise CheckpointError(
            f"{path} is not a valid list of runs ({error}). It was modified after it was written; restore the original."
        ) from error
