"""Candidates and plans as files: what a stage can run, and what of it does run."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from llama_c4.campaign.candidates import CandidateRun, describe_candidates
from llama_c4.campaign.paths import candidates_file, plan_file, runs_folder, stage_folder
from llama_c4.campaign.promotion import key_of, restricted
from llama_c4.config.compose import to_yaml
from llama_c4.config.errors import CheckpointError
from llama_c4.config.identity import recipe_identity
from llama_c4.launch.stored_jobs import store_jobs
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json, write_text


@dataclass(frozen=True, kw_only=True)
class PlannedRun:
    """A run of a stage.

    Attributes:
        config: Its resolved configuration, a path relative to the campaign's folder.
        run: Its run folder, relative to the campaign's folder.
        recipe: What it varies, without the seed.
        ties: Tie key → value in its configuration.
        recipe_identity: Of its configuration.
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
    """Freeze the configurations of a stage, and list them; the list comes last."""
    make_folder(stage_folder(folder, stage))
    make_folder(stage_folder(folder, stage) / "configs")
    planned = []
    for number, candidate in enumerate(candidates):
        path = stage_folder(folder, stage) / "configs" / f"{number:03d}.yaml"
        write_text(path, to_yaml(candidate.config))
        planned.append(
            PlannedRun(
                config=str(path.relative_to(folder)),
                label=candidate.label,
                run=str((runs_folder(folder, stage) / candidate.label).relative_to(folder)),
                recipe=candidate.recipe,
                seed=candidate.seed,
                ties=candidate.values(ties),
                recipe_identity=recipe_identity(candidate.config),
                overrides=candidate.overrides,
            )
        )
    store_jobs(stage_folder(folder, stage), describe_candidates(candidates))
    write_json(candidates_file(folder, stage), _as_tree(planned))
    return planned


def read_candidates(folder: Path, stage: str) -> list[PlannedRun]:
    """Every run that a stage can have. Raises CheckpointError where the file is missing or damaged."""
    return _read(candidates_file(folder, stage))


def write_plan(folder: Path, stage: str, runs: Sequence[PlannedRun]) -> None:
    """What the slots of a stage do, slot k entry k."""
    write_json(plan_file(folder, stage), _as_tree(runs))


def read_plan(folder: Path, stage: str) -> list[PlannedRun] | None:
    """The runs of a stage; None while it is not decided. Raises CheckpointError where the file is damaged."""
    return _read(plan_file(folder, stage)) if plan_file(folder, stage).exists() else None


def runs_of_recipes(
    folder: Path, stage: str, parts: Sequence[Mapping[str, Any]], *, keys: Sequence[str], seeds: Sequence[int]
) -> list[PlannedRun]:
    """The candidates of a stage with these seeds whose recipes have one of these parts, in their order.

    Args:
        keys: What the parts consist of.
    """
    runs_of: dict[str, list[PlannedRun]] = {}
    for run in read_candidates(folder, stage):
        if run.seed in seeds:
            runs_of.setdefault(key_of(restricted(run.recipe, keys)), []).append(run)
    return [run for part in parts for run in runs_of[key_of(part)]]


def _as_tree(runs: Sequence[PlannedRun]) -> dict[str, Any]:
    return {"runs": [dataclasses.asdict(run) for run in runs]}


def _read(path: Path) -> list[PlannedRun]:
    try:
        return [PlannedRun(**entry) for entry in read_json(path)["runs"]]
    except (TypeError, KeyError) as error:
        raise CheckpointError(
            f"{path}: is no list of runs ({error}); put it back as it was: it is never written in part"
        ) from error
