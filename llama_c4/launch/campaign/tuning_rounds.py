"""The selection job of a tuning campaign, which records a round's losses and plans the next runs.

Losses and plans are written once and never changed, and a plan depends only on the recorded losses. A job that is
killed and restarted therefore plans the same runs.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from llama_c4.config.dotted_keys import get_dotted, set_dotted
from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.overrides.parser import read_overrides
from llama_c4.config.stored import restore_config
from llama_c4.config.yaml_io import read_tree
from llama_c4.launch.campaign.arms import list_changes
from llama_c4.launch.campaign.candidates import CandidateRun, deduplicate_overrides
from llama_c4.launch.campaign.paths import losses_file
from llama_c4.launch.campaign.plans import (
    PlannedRun,
    build_outcome,
    read_candidates,
    read_plan,
    read_summary,
    write_configs,
    write_plan,
)
from llama_c4.launch.campaign.schema import ARM_KEY, Round
from llama_c4.launch.campaign.tuning import Losses, Tuning, write_tuning
from llama_c4.launch.paths import array_folder, plan_file
from llama_c4.launch.stored_jobs import load_job, store_jobs
from llama_c4.log import get_logger
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json
from llama_c4.runtime.folder_lock import FolderLock
from llama_c4.studies.ladder_search import Candidate

logger = get_logger(__name__)


def start_tuning(tuning: Tuning, folder: Path) -> None:
    """Store the search, and plan its first round. The candidates must be stored."""
    write_tuning(tuning, folder)
    first = tuning.list_rounds(next(iter(tuning.parameters)))[0]
    _write_round(folder, first, tuning.list_recipes(tuning.advance({}), first.name))


def advance_tuning(tuning: Tuning, folder: Path, round_name: str) -> None:
    """Record a round's losses, and plan the stage's next round or else its confirmation and the next stage.

    Raises:
        TrainingError: Some runs have not ended. Nothing was decided.
        CheckpointError: The round's runs are not chosen yet, or a file is corrupt.
    """
    stage, index = tuning.definition.locate_round(round_name)
    later_rounds, next_stage = tuning.definition.list_rounds(stage)[index + 1 :], tuning.definition.next_stage(stage)
    with FolderLock(array_folder(folder, stage)):
        if not losses_file(folder, round_name).exists():
            _record_losses(tuning, folder, round_name)
        results = tuning.advance(read_losses(tuning, folder, last_round=round_name))
        is_over = not tuning.list_recipes(results, stage)
        rounds = [*later_rounds, *(tuning.list_rounds(next_stage)[:1] if next_stage else ())]
        for round_ in rounds if is_over else rounds[:1]:
            if not plan_file(folder, round_.name).exists():
                _write_round(folder, round_, recipes := tuning.list_recipes(results, round_.name))
                for recipe in recipes:
                    logger.info(f"{round_.name}: {' '.join(f'{key}={value}' for key, value in recipe.items())}")


def read_losses(tuning: Tuning, folder: Path, *, last_round: str = "") -> Losses:
    """Read the recorded losses of the tuning runs, optionally only up to a round. Raises CheckpointError."""
    losses: dict[str, dict[Candidate, float | None]] = {arm: {} for arm in tuning.arms}
    for stage in tuning.parameters:
        for round_ in tuning.list_rounds(stage):
            path = losses_file(folder, round_.name)
            try:
                for run in read_json(path) if path.exists() else ():
                    candidate = tuning.to_candidate(stage, run["recipe"])
                    losses[run["recipe"][ARM_KEY]][candidate] = math.inf if run["diverged"] else run["loss"]
            except (KeyError, TypeError) as error:
                raise CheckpointError(f"{path} is corrupt ({error}). Restore the original.") from error
            if round_.name == last_round:
                return losses
    return losses


def _record_losses(tuning: Tuning, folder: Path, round_name: str) -> None:
    if (plan := read_plan(folder, round_name)) is None:
        raise CheckpointError(f"{round_name} has no runs yet, because the previous selection job has not succeeded.")
    records, unfinished = [], []
    for run in plan:
        outcome = build_outcome(run, summary := read_summary(folder, run))
        if summary is None or not tuning.has_ended(run, summary):
            unfinished.append(f"\n  {run.label}: {outcome.reason}")
        else:
            is_diverged = outcome.loss is None and (summary.is_diverged or not summary.is_stopped_early)
            records.append({"recipe": run.recipe, "run": run.run, "loss": outcome.loss, "diverged": is_diverged})
    if unfinished:
        raise TrainingError(
            f"{round_name}: the search cannot continue until these runs finish or diverge:{''.join(unfinished)}\n"
            "Rerun them with `llama-c4 resume` on the campaign's folder. If their settings cause the error, repeat the "
            "command with --skip-failed (search.skip_failed in a file), which counts them as diverged."
        )
    write_json(losses_file(folder, round_name), records)


def _write_round(folder: Path, round_: Round, recipes: Sequence[Mapping[str, Any]]) -> None:
    """Write the configs and Hydra settings of a round's runs, and then its plan."""
    make_folder(array_folder(folder, round_.name))
    planned = []
    if recipes:
        candidates = read_candidates(folder, round_.name.partition("@")[0])
        runs = [_combine(folder, candidates, recipe, seed) for recipe in recipes for seed in round_.seeds]
        make_folder(parent := array_folder(folder, round_.name) / "planned")
        store_round_jobs(folder, round_.name, planned := write_configs(folder, parent, runs))
    write_plan(folder, round_.name, planned)


def store_round_jobs(folder: Path, round_name: str, plan: Sequence[PlannedRun]) -> None:
    """Give the runs of a round, which has at least one, the current Hydra settings of their arms."""
    starts = {run.recipe[ARM_KEY]: run for run in reversed(read_candidates(folder, round_name.partition("@")[0]))}
    arms = {arm: load_job(folder / start.config) for arm, start in starts.items()}
    jobs = [
        replace(
            arms[run.recipe[ARM_KEY]], overrides=tuple(o.for_hydra for o in read_overrides(run.overrides).task), num=num
        )
        for num, run in enumerate(plan)
    ]
    store_jobs((folder / plan[0].config).parents[1], jobs)


def _combine(folder: Path, candidates: Sequence[PlannedRun], recipe: Mapping[str, Any], seed: int) -> CandidateRun:
    """Build a run from its arm's start and the stored candidates that each make one of its changes."""
    start, *others = (run for run in candidates if run.recipe[ARM_KEY] == recipe[ARM_KEY])
    changed = [{**start.recipe, key: value} for key, value in recipe.items() if start.recipe.get(key) != value]
    parts = [run for run in others if run.recipe == start.recipe and run.seed == seed]
    parts += [run for run in others if run.recipe in changed]  # after the seed, whose folder a long run replaces
    assert len(parts) == len(changed) + (seed != start.seed)
    start_tree = read_tree(folder / start.config)
    tree, overrides = copy.deepcopy(start_tree), list(start.overrides)
    for part in parts:
        overrides += [text for text in part.overrides if text not in start.overrides]
        for key, value in list_changes(start_tree, read_tree(folder / part.config)).items():
            parent, _, name = key.rpartition(".")
            if isinstance(elements := get_dotted(tree, parent), list):
                elements[int(name)] = value
            else:
                set_dotted(tree, key, value)
    return CandidateRun(
        recipe=recipe, seed=seed, overrides=deduplicate_overrides(tuple(overrides)), config=restore_config(tree)
    )
