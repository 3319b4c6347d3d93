"""Build the commands that add seeds to recipes, with the launcher and the resources of their existing runs.

They can name a SLURM account and absolute paths, so only a terminal shows them, and never a page or an export.
"""

import re
from contextlib import suppress
from pathlib import Path

from llama_c4.config.errors import UserError
from llama_c4.config.formatting import escape_control_characters
from llama_c4.config.overrides.from_config import format_override
from llama_c4.launch.campaign.driver import open_campaign
from llama_c4.launch.job_folder import find_job_folders
from llama_c4.launch.manifest import find_latest_submission, read_manifest
from llama_c4.launch.settings.resources import read_defaults
from llama_c4.launch.settings.schema import LAUNCHER_PREFIX, LaunchConfig, get_tags
from llama_c4.results.comparability.advice import list_missing_seeds
from llama_c4.results.recipe_set import RecipeSet
from llama_c4.results.runs.run_summary import SEED_KEY, RunSummary
lazy from llama_c4.launch.sweeps.submitted_runs import SWEEP_ARRAY, read_planned_runs
lazy from llama_c4.results.optima import format_sweep_command


def format_seed_commands(recipe_set: RecipeSet) -> list[str]:
    """Format one sweep for each recipe in `list_missing_seeds`."""
    commands = []
    for run, seeds in list_missing_seeds(recipe_set):
        seed_list = ",".join(map(str, seeds))
        command = format_sweep_command(run, [f"{SEED_KEY}={seed_list}", *list_launcher_overrides(run)])
        commands.append(escape_control_characters(command))
    return commands


def list_launcher_overrides(run: RunSummary) -> list[str]:
    """List the overrides that make a sweep train where a run did. A cluster's run must not move to the login node."""
    submitted = _find_campaign_resources(run.path) or _find_sweep_resources(run.path)
    if submitted and submitted[0] == "slurm":
        return _format_resources(*submitted)

    overrides = []
    has_used_gpu = str(run.environment.get("device")).startswith("cuda")
    slurm = run.environment.get("slurm") or {}
    if "SLURM_JOB_ID" in slurm:  # it ran inside the user's own job, or its job folder is elsewhere
        overrides.append("hydra/launcher=submitit_slurm")
        if "SLURM_JOB_PARTITION" in slurm:
            overrides.append(_format_launcher_setting("partition", slurm["SLURM_JOB_PARTITION"]))
        if has_used_gpu:
            overrides.append(_format_launcher_setting("gpus", run.environment.get("processes", 1)))
    elif submitted:
        overrides += _format_resources(*submitted)
    if has_used_gpu:
        overrides.append("runtime.device=cuda")  # fails, rather than train on a CPU
    return overrides


def _find_campaign_resources(run_dir: Path) -> tuple[str, LaunchConfig] | None:
    """Find the launcher and the resources of a run in CAMPAIGN/runs/STAGE."""
    stage_folder = run_dir.parent
    with suppress(UserError, PermissionError):  # not a campaign's folder
        campaign = open_campaign(stage_folder.parent.parent)
        for array in campaign.arrays:
            if array.name == stage_folder.name:
                return campaign.launcher, array.resources
    return None


def _find_sweep_resources(run_dir: Path) -> tuple[str, LaunchConfig] | None:
    """Find the launcher and the resources of the latest sweep that has submitted a run."""
    for folder in reversed(find_job_folders(run_dir.parent, "sweeps/*")):
        with suppress(UserError, PermissionError):  # another sweep may be corrupt or private
            submissions = read_manifest(folder)
            for index, planned in enumerate(read_planned_runs(folder)):
                is_same_run = Path(planned["run"]).name == run_dir.name  # the folder may have moved
                if is_same_run and (submission := find_latest_submission(submissions, SWEEP_ARRAY, index)):
                    return submission.launcher, submission.resources
    return None


def _format_resources(launcher: str, resources: LaunchConfig) -> list[str]:
    choice = "debug" if launcher == "debug" else f"submitit_{launcher}"
    overrides = [f"hydra/launcher={choice}"]
    for field, default in read_defaults(launcher).items():
        value = getattr(resources, field)
        if value not in (default, (), {}):
            override = _format_launcher_setting(field, value)
            overrides.append(override.replace("${", r"\${"))  # a shell variable, since stored values are resolved
    return overrides


def _format_launcher_setting(field: str, value: object) -> str:
    """Format an override with the key of hydra-submitit-launcher, unless that key names another unit."""
    key = get_tags("alias").get(field, field)
    suffixes = {"timeout_min": "", "mem_gb": "G"}
    if key in suffixes:
        number = re.fullmatch(rf"(\d+){suffixes[key]}", str(value))
        if number:
            value = int(number[1])
        else:  # as for mem=4096, which is in MiB
            key = field
    return format_override(LAUNCHER_PREFIX + key, value)
