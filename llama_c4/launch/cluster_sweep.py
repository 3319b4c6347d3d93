"""`-m hydra/launcher=slurm|local|debug`: the jobs of a sweep as one stage of a cluster.

All jobs are composed and validated first. Their resolved configurations and Hydra settings are stored as files, and a
submitted job receives only its index.

The folder of a sweep is named after what it trains, so the same command finds it again: it submits what did not end
well, watches what still runs, and starts nothing twice.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path

from llama_c4.config.compose import to_yaml
from llama_c4.config.errors import ConfigError
from llama_c4.config.identity import recipe_identity, run_folder
from llama_c4.config.sweep import Job
from llama_c4.launch.clusters import cluster_named
from llama_c4.launch.follow import follow, outcome
from llama_c4.launch.forecast import data_faults, expected_device, forecasts, known_rates
from llama_c4.launch.forecast_table import forecast_table
from llama_c4.launch.places import SlotPlace, make_folders
from llama_c4.launch.settings import LaunchConfig
from llama_c4.launch.stages import TRAIN_CALL, Cluster, SlotStatus, Stage
from llama_c4.launch.stored_jobs import store_jobs
from llama_c4.run.hydra_description import describe_jobs
from llama_c4.run.hydra_settings import check_jobs
from llama_c4.runtime.durable import write_json, write_text

STAGE = "sweep"


def run_cluster_sweep(jobs: Sequence[Job], *, on: str, launch: LaunchConfig) -> tuple[int, list[str]]:
    """Submit all jobs and, unless they are to be left alone, wait until they have ended.

    Returns:
        The exit code (0, 1 where a job failed, 75 where one was stopped) and a line for every job that failed.
    Raises:
        TrainingError: The scheduler refused.
    """
    folder, cluster = sweep_folder(jobs, on=on), cluster_named(on)
    stage = Stage(name=STAGE, num_slots=len(jobs), call=TRAIN_CALL, resources=launch)
    _look_ahead(jobs, stage, cluster)
    write_plan(folder, jobs)
    code, failed = outcome(follow(folder, [stage], on=on, cluster=cluster))
    return code, [_line(status, jobs[status.slot], folder) for status in failed]


def _look_ahead(jobs: Sequence[Job], stage: Stage, cluster: Cluster) -> None:
    """Tell what the jobs will take, and refuse those that could not run."""
    known = known_rates(Path(jobs[0].config.run.output_dir))
    device = expected_device(is_here=cluster.is_here, gpus=stage.resources.num_gpus)
    print(forecast_table(forecasts({STAGE: len(jobs)}, {STAGE: jobs}, given={}, known=known, device=device)))
    refused = [*cluster.refusals([stage]), *data_faults(jobs)]
    if refused:
        raise ConfigError(*refused)


def sweep_folder(jobs: Sequence[Job], *, on: str) -> Path:
    """Where a sweep keeps its jobs: beside its runs, under a name that follows from them and the cluster."""
    runs = sorted((str(run_folder(job.config)), recipe_identity(job.config)) for job in jobs)
    digest = hashlib.sha256(json.dumps([on, runs]).encode()).hexdigest()
    return Path(jobs[0].config.run.output_dir) / "sweeps" / f"{on}-{digest[:8]}"


def write_plan(folder: Path, jobs: Sequence[Job]) -> None:
    """The resolved configuration of every job, and the list of them, which comes last."""
    hydra_jobs = describe_jobs((job.config, job.overrides, job.hydra_job_num) for job in jobs)
    check_jobs(hydra_jobs)
    make_folders(folder, STAGE)
    place = SlotPlace(folder, STAGE, 0)
    configs = place.plan.parent / "configs"
    configs.mkdir(exist_ok=True)
    for job in jobs:
        write_text(configs / f"{job.number:03d}.yaml", to_yaml(job.config))
    store_jobs(place.plan.parent, hydra_jobs)
    runs = [
        {
            "config": str((configs / f"{job.number:03d}.yaml").relative_to(folder)),
            "label": job.label,
            "run": str(run_folder(job.config)),
        }
        for job in jobs
    ]
    write_json(place.plan, {"runs": runs})


def _line(status: SlotStatus, job: Job, folder: Path) -> str:
    log = SlotPlace(folder, status.stage, status.slot).log
    place = log if log.exists() else run_folder(job.config)
    where = f"; see {place}" if place.exists() else ""
    return f"job {job.number} ({job.label}): {status.told.splitlines()[0]}{where}"
