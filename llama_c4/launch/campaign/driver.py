"""Set up a campaign's folder and build its job graph. Running the same command again resumes the campaign.

All stages are submitted at once unless they exceed SLURM's submit limit. Training job arrays alternate with selection
jobs. A selection job starts when the preceding runs have ended in any state, and the next array starts when the
selection has succeeded. Each array has enough jobs for the maximum number of promoted recipes; unneeded jobs end as
`skipped`. A race or a search has one array and one selection job per round. A search's runs on new seeds start after
its last selection job, alongside the next stage, and a final job writes the report.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from llama_c4.config.errors import CheckpointError, ConfigError
from llama_c4.config.identity import list_recipe_differences, recipe_identity
from llama_c4.config.schema import RunConfig
from llama_c4.config.stored import load_config
from llama_c4.config.yaml_io import write_tree
from llama_c4.launch.campaign.candidates import CandidateRun, describe_candidates
from llama_c4.launch.campaign.definition import diff_definitions, load_definition
from llama_c4.launch.campaign.paths import CLUSTER_FILE, DEFINITION_FILE
from llama_c4.launch.campaign.plans import read_candidates, read_plan, write_candidates, write_plan
from llama_c4.launch.campaign.schema import SELECTION_JOB_PREFIX, CampaignDefinition
from llama_c4.launch.campaign.tuning import build_tuning
from llama_c4.launch.campaign.tuning_rounds import start_tuning, store_round_jobs
from llama_c4.launch.job_arrays import TRAIN_CALL, JobArray
from llama_c4.launch.paths import array_folder
from llama_c4.launch.settings.resources import read_resources
from llama_c4.launch.settings.schema import LaunchConfig
from llama_c4.launch.stored_jobs import store_jobs
from llama_c4.run.compose import compose_legacy_config
from llama_c4.run.legacy_presets import CORRECTED_OVERRIDES, recompose_with_defaults
from llama_c4.run.sources.legacy import warn_of_reset_settings
from llama_c4.runtime.atomic_io import make_folder, read_json, write_json, write_text
from llama_c4.runtime.folder_lock import LOCK_FILE, FolderLock
from llama_c4.studies.question import QUESTION_FILE as QUESTION

SELECT_CALL = "llama_c4.launch.campaign.select:select_slot"
REPORT_CALL = "llama_c4.launch.campaign.tuning_report:report_slot"


@dataclass(frozen=True)
class Campaign:
    """A campaign whose folder is set up, with its definition as it was submitted."""

    folder: Path
    definition: CampaignDefinition
    launcher: str

    @cached_property
    def arrays(self) -> list[JobArray]:
        """The job graph, with the stored resources."""
        return read_job_arrays(self.definition, on=self.launcher)


def open_campaign(folder: Path) -> Campaign:
    """Load the campaign stored in a folder.

    Raises:
        CheckpointError: The folder holds no campaign, or its setup was interrupted.
    """
    if not (folder / DEFINITION_FILE).is_file():
        raise CheckpointError(
            f"{folder} is not a campaign folder ({DEFINITION_FILE} is missing). Pass the folder that "
            "`llama-c4 campaign` printed, or run that command again if it was interrupted."
        )
    return Campaign(folder, load_definition(folder / DEFINITION_FILE), str(read_json(folder / CLUSTER_FILE)["on"]))


def set_up_campaign(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]], folder: Path, *, launcher: str
) -> Campaign:
    """Create a campaign's folder, or verify that the existing folder holds the same campaign.

    If an earlier setup was interrupted, it is repeated. If the folder is already set up, only the resources and Hydra
    settings are updated, for the jobs that are submitted from now on.

    Args:
        candidates: Stage → every run that it could train.
    Raises:
        ConfigError: The folder holds another campaign. The message lists the differences.
        CheckpointError: The folder cannot be created or used, or another process is setting it up.
    """
    _check_no_other_files(folder)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CheckpointError(f"{folder} cannot be created ({error.strerror}). Choose another --folder.") from error
    with FolderLock(folder):
        if (folder / DEFINITION_FILE).exists():
            _check_same_campaign(definition, candidates, folder, launcher=launcher)
            for stage, runs in candidates.items():  # refresh the Hydra settings and hydra.job.env_copy values
                store_jobs(array_folder(folder, stage), describe_candidates(runs))
                for round_ in definition.list_rounds(stage) if definition.search else ():
                    if plan := read_plan(folder, round_.name):
                        store_round_jobs(folder, round_.name, plan)
            if open_campaign(folder).definition != definition:
                write_text(folder / DEFINITION_FILE, write_tree(definition.to_dict()))
        else:
            _write_campaign(definition, candidates, folder, launcher=launcher)
    return open_campaign(folder)


def list_folder_errors(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]], folder: Path, *, launcher: str
) -> list[str]:
    """Return the reasons for which `set_up_campaign` would reject a folder's contents. Writes nothing."""
    try:
        _check_no_other_files(folder)
        if (folder / DEFINITION_FILE).exists():
            _check_same_campaign(definition, candidates, folder, launcher=launcher)
    except (CheckpointError, ConfigError) as error:
        return [str(error)]
    return []


def read_job_arrays(definition: CampaignDefinition, *, on: str) -> list[JobArray]:
    """Build the job graph for the launcher `on` from the resources in a definition. Raises ConfigError."""
    resources = {
        name: read_resources(on, definition.resources | stage.resources, key=f"stages.{name}.resources")
        for name, stage in definition.stages.items()
    }
    if len(definition.stages) > 1 or definition.search:
        resources[SELECTION_JOB_PREFIX] = read_resources(on, definition.select_resources, key="select_resources")
    return build_job_arrays(definition, resources)


def build_job_arrays(definition: CampaignDefinition, resources: Mapping[str, LaunchConfig]) -> list[JobArray]:
    """Build the job graph: runs, selection, runs, selection, …, runs.

    Args:
        resources: Stage → the resources of its training jobs, and `SELECTION_JOB_PREFIX` → those of the selection jobs.
    """
    arrays: list[JobArray] = []
    selection: tuple[str, ...] = ()
    confirmations: list[str] = []

    def add_single_job(name: str, call: str, after: Sequence[str]) -> None:
        arrays.append(
            JobArray(name=name, num_jobs=1, call=call, after=tuple(after), resources=resources[SELECTION_JOB_PREFIX])
        )

    for stage in definition.stages:
        for round_ in definition.list_rounds(stage):
            arrays.append(
                JobArray(
                    name=round_.name,
                    num_jobs=round_.max_recipes * len(round_.seeds),
                    call=TRAIN_CALL,
                    after=selection,
                    condition="succeeded",
                    resources=resources[stage],
                )
            )
            if round_.is_confirmation:
                confirmations.append(round_.name)
            elif definition.search or definition.next_stage(stage) is not None:
                selection = (f"{SELECTION_JOB_PREFIX}{round_.name}",)
                add_single_job(selection[0], SELECT_CALL, [round_.name])
    if confirmations:
        add_single_job("@report", REPORT_CALL, confirmations)  # no stage can have this name
    return arrays


# --- the campaign folder ----------------------------------------------------------------------------------------------


def _write_campaign(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]], folder: Path, *, launcher: str
) -> None:
    """Write all files that jobs read. The definition is written last, and marks the setup as complete."""
    make_folder(folder / "stages")
    for index, (stage, runs) in enumerate(candidates.items()):
        planned = write_candidates(folder, stage, runs, ties=definition.get_tie_breakers(stage))
        if index == 0 and definition.search is None:
            seeds = definition.list_rounds(stage)[0].seeds
            write_plan(folder, stage, [run for run in planned if run.seed in seeds])
    if definition.search is not None:
        start_tuning(build_tuning(definition, candidates), folder)
    write_json(folder / CLUSTER_FILE, {"on": launcher})
    write_text(folder / DEFINITION_FILE, write_tree(definition.to_dict()))


def _check_no_other_files(folder: Path) -> None:
    """Reject a path that is a file, or a folder that has files but no campaign."""
    if not folder.exists():
        return
    names = {entry.name for entry in folder.iterdir()} - {QUESTION} if folder.is_dir() else {folder.name}
    if names and not names & {DEFINITION_FILE, LOCK_FILE}:
        listing = ", ".join(sorted(names)[:5])
        raise CheckpointError(f"{folder} is not empty ({listing}) and not a campaign folder. Choose another --folder.")


def _check_same_campaign(
    definition: CampaignDefinition, candidates: Mapping[str, Sequence[CandidateRun]], folder: Path, *, launcher: str
) -> None:
    """Reject the command if the stored campaign has another definition, other run configs or another launcher."""
    stored = open_campaign(folder)
    differences = diff_definitions(stored.definition, definition)
    if not differences:
        differences = [line for stage, runs in candidates.items() for line in _list_config_changes(folder, stage, runs)]
    if differences:
        listing = "".join(f"\n  {line}" for line in differences[:20])
        raise ConfigError(
            f"{folder} holds another campaign. Differences (stored → new):{listing}\n"
            "Give the new campaign another name or --folder, or resume the stored one with `llama-c4 resume`."
        )
    if stored.launcher != launcher:
        raise ConfigError(
            f"{folder} was submitted to the {stored.launcher} launcher, but this command selects {launcher}. "
            "Select the same launcher or another --folder, so that no run is trained by two jobs."
        )


def _has_reset_source_settings(stored: RunConfig, candidate: CandidateRun) -> bool:
    """Check whether a stored run differs from its candidate only because an earlier version inherited less."""
    try:
        return recipe_identity(compose_legacy_config(candidate.overrides)) == recipe_identity(stored)
    except ConfigError:
        return False


def _list_config_changes(folder: Path, stage: str, runs: Sequence[CandidateRun]) -> list[str]:
    """List the run settings that changed since the campaign was set up, through edits to YAML files or the code."""
    lines: dict[str, None] = {}
    stored_runs = read_candidates(folder, stage)
    for stored_run, candidate in zip(stored_runs, runs, strict=False):
        # Jobs read the stored configs, so a campaign that started before a default was corrected keeps the old value.
        with_old_defaults = recompose_with_defaults(candidate.config, candidate.overrides, CORRECTED_OVERRIDES)
        if stored_run.recipe_identity not in map(recipe_identity, (candidate.config, with_old_defaults)):
            stored = load_config(folder / stored_run.config)
            if _has_reset_source_settings(stored, candidate):
                warn_of_reset_settings(folder, stored, candidate.config, "give the campaign another name or --folder")
                continue
            differences = list_recipe_differences(stored, candidate.config)
            lines |= dict.fromkeys(f"stages.{stage}: {line}" for line in differences)
    if len(stored_runs) != len(runs):  # other values of a search are valid
        lines[f"stages.{stage}: {len(stored_runs)} → {len(runs)} candidate runs"] = None
    return list(lines)
