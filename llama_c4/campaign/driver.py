"""A campaign from its file to the jobs of a cluster: set up once, submitted at once, continued by the same command.

All stages are known at the submission, so they are submitted together and nothing has to stay alive: arrays of runs,
and between two of them a job that selects, which waits until the runs have ended in any way. An array waits for its
selection to succeed. A stage has as many slots as its rule can promote; those that are not needed end as skipped. The
stage of a race is several arrays, with a selection behind each.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from llama_c4.campaign.candidates import CandidateRun, describe_candidates
from llama_c4.campaign.definition import SELECT, CampaignDefinition, changes, load_definition
from llama_c4.campaign.paths import CLUSTER, DEFINITION, stage_folder
from llama_c4.campaign.plans import read_candidates, write_candidates, write_plan
from llama_c4.config.compose import load_config
from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.identity import recipe_differences, recipe_identity
from llama_c4.config.legacy_presets import CORRECTIONS, with_defaults
from llama_c4.config.yaml_io import write_tree
from llama_c4.launch.manifest import num_submitted
from llama_c4.launch.settings.resources import read_resources
from llama_c4.launch.stages import TRAIN_CALL, Cluster, Stage
from llama_c4.launch.stored_jobs import store_jobs
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json, write_text
from llama_c4.runtime.folder_lock import LOCK_FILE, FolderLock
from llama_c4.studies.question import FILE as QUESTION

SELECT_CALL = "llama_c4.campaign.select:select_slot"


@dataclass(frozen=True)
class Campaign:
    """A campaign in its folder, set up.

    Attributes:
        definition: As it was submitted.
        on: Name of the cluster.
    """

    folder: Path
    definition: CampaignDefinition
    on: str


def open_campaign(folder: Path) -> Campaign:
    """The campaign of a folder.

    Raises:
        CheckpointError: The folder holds none, or one whose set-up did not come to its end.
    """
    if not (folder / DEFINITION).is_file():
        raise CheckpointError(
            f"{folder} holds no campaign (it has no {DEFINITION}); name the folder that `llama-c4 campaign` told, or "
            "give that command again if it was interrupted"
        )
    return Campaign(folder, load_definition(folder / DEFINITION), str(read_json(folder / CLUSTER)["on"]))


def set_up(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]], folder: Path, *, on: str
) -> Campaign:
    """Make the folder of a campaign, or find that it is this very one.

    A set-up that was interrupted is done anew; of one that came to its end only the resources of later jobs change.

    Raises:
        ConfigError: The folder holds another campaign; says what differs.
        CheckpointError: The folder cannot be made or used, or another process is setting it up.
    """
    _check_usable(folder)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CheckpointError(f"{folder}: cannot be made ({error.strerror}); choose another --folder") from error
    with FolderLock(folder):
        if (folder / DEFINITION).exists():
            _check_same(definition, candidates, folder, on=on)
            for stage, runs in candidates.items():  # later jobs get the current Hydra settings and copied variables
                store_jobs(stage_folder(folder, stage), describe_candidates(runs))
            if open_campaign(folder).definition != definition:
                write_text(folder / DEFINITION, write_tree(definition.tree()))
        else:
            _write(definition, candidates, folder, on=on)
    return open_campaign(folder)


def submit(campaign: Campaign, cluster: Cluster) -> int:
    """Submit all that is not submitted yet, and count these jobs; complete runs are skipped by the jobs themselves."""
    before = num_submitted(campaign.folder)
    cluster.submit(campaign.folder, stages_of(campaign.definition, on=campaign.on))
    return num_submitted(campaign.folder) - before


def stages_of(definition: CampaignDefinition, *, on: str) -> list[Stage]:
    """The whole graph: runs, selection, runs, selection, …, runs.

    Raises:
        ConfigError: Resources that there are not, or that cannot have their value.
    """
    stages: list[Stage] = []
    for name in definition.stages:
        resources = {**definition.resources, **definition.stages[name].resources}
        recipes, is_last = definition.max_recipes(name), definition.next_stage(name) is None
        for one in definition.rounds_of(name):
            stages.append(
                Stage(
                    name=one.name,
                    num_slots=recipes * len(one.seeds),
                    call=TRAIN_CALL,
                    after=(stages[-1].name,) if stages else (),
                    condition="succeeded",
                    resources=read_resources(on, resources, key=f"stages.{name}.resources"),
                )
            )
            if not is_last:
                stages.append(
                    Stage(
                        name=f"{SELECT}{one.name}",
                        num_slots=1,
                        call=SELECT_CALL,
                        after=(one.name,),
                        condition="ended",
                        resources=read_resources(on, definition.select_resources, key="select_resources"),
                    )
                )
    return stages


# --- the folder -------------------------------------------------------------------------------------------------------


def _write(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]], folder: Path, *, on: str
) -> None:
    """Everything that jobs read; the definition comes last and says that it is all there."""
    make_folder(folder / "stages")
    for number, (stage, runs) in enumerate(candidates.items()):
        planned = write_candidates(folder, stage, runs, ties=definition.ties_of(stage))
        if number == 0:
            seeds = definition.rounds_of(stage)[0].seeds
            write_plan(folder, stage, [run for run in planned if run.seed in seeds])
    write_json(folder / CLUSTER, {"on": on})
    write_text(folder / DEFINITION, write_tree(definition.tree()))


def _check_usable(folder: Path) -> None:
    """Refuse to put a campaign where something else lies than the question that it answers."""
    if not folder.exists():
        return
    names = {entry.name for entry in folder.iterdir()} - {QUESTION} if folder.is_dir() else {folder.name}
    if names and not names & {DEFINITION, LOCK_FILE}:
        listed = ", ".join(sorted(names)[:5])
        raise CheckpointError(f"{folder} is no folder of a campaign and not empty ({listed}); choose another --folder")


def _check_same(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]], folder: Path, *, on: str
) -> None:
    """Refuse to continue another campaign, or one whose runs would be others today."""
    there = open_campaign(folder)
    differences = changes(there.definition, definition)
    if not differences:
        differences = [line for stage, runs in candidates.items() for line in _moved(folder, stage, runs)]
    if differences:
        listed = "".join(f"\n  {line}" for line in differences[:20])
        raise ConfigError(
            f"{folder} holds another campaign; it differs (there → here) in{listed}\n"
            "give the new one another name or --folder, or continue the old one with `llama-c4 resume`"
        )
    if there.on != on:
        raise ConfigError(
            f"{folder} was submitted to the {there.on} launcher, but this command selects {on}. Select the same "
            "launcher or another --folder: otherwise two jobs would train the same run."
        )


def _moved(folder: Path, stage: str, runs: Sequence[CandidateRun]) -> list[str]:
    """Recipe settings that YAML files or code give otherwise than when the campaign was set up, each once."""
    told: dict[str, None] = {}
    for frozen, candidate in zip(read_candidates(folder, stage), runs, strict=True):
        # Jobs read the frozen configurations, so a campaign keeps the defaults that it started with.
        former = with_defaults(candidate.config, candidate.overrides, CORRECTIONS)
        if frozen.recipe_identity not in map(recipe_identity, (candidate.config, former)):
            found = recipe_differences(load_config(folder / frozen.config), candidate.config)
            told |= dict.fromkeys(f"stages.{stage}: {line}" for line in found)
    return list(told)
