"""Store the Hydra settings of a job array, so that submitted jobs do not need the user's config files.

stages/NAME/configs/NNN.yaml   the run settings of a job, written by the sweep or campaign
stages/NAME/hydra.json         each distinct set of Hydra settings once, and the overrides of each job
stages/NAME/.env_copy.json     values of `hydra.job.env_copy`, readable only by the owner; null after the jobs
"""

from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.stored import load_config
from llama_c4.launch.copied_env import ENV_FILE, read_copied_env, write_copied_env
from llama_c4.run.hydra.description import HydraJob, describe_config
from llama_c4.runtime.atomic_io import read_json, write_json
from llama_c4.runtime.file_lookup import exists

SETTINGS_FILE = "hydra.json"


def store_jobs(array_folder: Path, jobs: Sequence[HydraJob]) -> None:
    """Store the Hydra settings of jobs, in the order of their config files. Raises TrainingError if writing fails."""
    copied_env: dict[str, str] = {}
    for job in jobs:
        copied_env.update(job.copied_env)
    if copied_env:
        write_copied_env(array_folder, copied_env)

    distinct_settings = dict.fromkeys(job.settings for job in jobs)
    indices = {settings: index for index, settings in enumerate(distinct_settings)}
    entries = [{"settings": indices[job.settings], "overrides": job.overrides, "num": job.num} for job in jobs]
    write_json(array_folder / SETTINGS_FILE, {"settings": list(indices), "jobs": entries})
    if not copied_env:  # delete last: queued jobs need these values until the settings file is replaced
        (array_folder / ENV_FILE).unlink(missing_ok=True)


def read_hydra_settings(array_folder: Path) -> list[str]:
    """Read the distinct values of an array's `HydraJob.settings`; empty if it stores none."""
    path = array_folder / SETTINGS_FILE
    return read_json(path)["settings"] if exists(path) else []


def load_job(config_file: Path, overrides: Sequence[str] = ()) -> HydraJob:
    """Load the job of an array's config file. An array without stored Hydra settings gets the defaults.

    Args:
        overrides: Run settings that the launcher determines.
    """
    # The submitting command has applied run.code_change. It must not extend to later edits.
    config = load_config(config_file, ["run.on_finished=skip", "run.code_change=refuse", *overrides])
    array_folder = config_file.parent.parent
    index = int(config_file.stem)
    if not exists(array_folder / SETTINGS_FILE):
        return describe_config(config, job_num=index)
    stored = read_json(array_folder / SETTINGS_FILE)
    entry = stored["jobs"][index]
    return HydraJob(
        config=config,
        settings=stored["settings"][entry["settings"]],
        overrides=tuple(entry["overrides"]),
        num=entry["num"],
        copied_env=read_copied_env(array_folder),
    )
