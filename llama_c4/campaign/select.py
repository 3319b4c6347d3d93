"""The job between two stages: which recipes go on. A decision is written once and stands.

It starts when all runs of its stage have ended, in whatever way, and decides by itself whether there is enough to
decide on. The decision is one file, the plan of the next stage follows from it, so a job that dies between the two, or
is started again, ends with the same plan.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from llama_c4.campaign.definition import SELECT, CampaignDefinition, load_definition
from llama_c4.campaign.outcomes import outcomes_of
from llama_c4.campaign.paths import DEFINITION, selection_file, stage_folder
from llama_c4.campaign.plans import runs_of_recipes, write_plan
from llama_c4.campaign.promotion import promote, rank, too_few
from llama_c4.campaign.race import in_race, look_after, read_looks
from llama_c4.config.errors import CheckpointError, TrainingError
from llama_c4.config.formatting import now
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.folder_lock import FolderLock


def select_slot(folder: Path, stage: str, slot: int) -> None:
    """Decide on the runs that `stage` (`select-NAME`) waited for, and plan those that follow.

    Raises:
        TrainingError: Too few recipes are complete; nothing was decided.
        CheckpointError: The folder is not what a campaign leaves; another process selects from the stage.
    """
    folder = Path(folder)
    definition = load_definition(folder / DEFINITION)
    source, number = definition.place_of(stage.removeprefix(SELECT))
    following, left = definition.next_stage(source), definition.rounds_of(source)[number + 1 :]
    assert following is not None
    with FolderLock(stage_folder(folder, source)):
        look = look_after(definition, folder, source, number)
        if look is not None and look["next"]:
            keys = definition.recipe_keys(source)
            runs = runs_of_recipes(folder, source, in_race(look), keys=keys, seeds=look["next"])
            write_plan(folder, left[0].name, runs)
            return
        for idle in left:
            write_plan(folder, idle.name, [])
        selection = read_selection(folder, source)
        if selection is None:
            selection = decide(definition, folder, source)
            write_json(selection_file(folder, source), selection)
        keys, seeds = definition.inherited_keys(following), definition.rounds_of(following)[0].seeds
        runs = runs_of_recipes(folder, following, selection["promoted"], keys=keys, seeds=seeds)
        write_plan(folder, following, runs)
    print(f"{source} → {following}: {len(selection['promoted'])} recipes go on")


def decide(definition: CampaignDefinition, folder: Path, stage: str) -> dict[str, Any]:
    """The selection from a stage as it stands.

    Raises:
        TrainingError: Too few recipes are complete.
        CheckpointError: The stage has no plan.
    """
    rule = definition.stages[stage].promote
    assert rule is not None
    looks = read_looks(folder, stage, rule)
    places = rank(outcomes_of(definition, folder, stage, rounds=max(1, len(looks))), ties=rule.ties)
    complete = [place for place in places if place.rank is not None]
    if not looks and len(complete) < rule.least:
        raise TrainingError(too_few(stage, places, rule.least))
    keys = definition.promoted_keys(stage)
    return {
        "stage": stage,
        "next": definition.next_stage(stage),
        "time": now(),
        "rule": {"top": rule.top, "keys": list(keys), "ties": list(rule.ties), "min_ok": rule.least},
        "promoted": in_race(looks[-1]) if looks else promote(places, top=rule.top, keys=keys),
        "ranks": [dataclasses.asdict(place) for place in complete],
        "missing": [dataclasses.asdict(place) for place in places if place.rank is None],
    }


def read_selection(folder: Path, stage: str) -> Mapping[str, Any] | None:
    """The decision on a stage; None while there is none. Raises CheckpointError where the file is damaged."""
    path = selection_file(folder, stage)
    if not path.exists():
        return None
    selection = read_json(path)
    if not isinstance(selection, dict) or not {"promoted", "ranks", "missing"} <= set(selection):
        raise CheckpointError(f"{path}: is no selection; put it back as it was: it is never written in part")
    return selection
