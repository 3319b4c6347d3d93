"""The `basic` launcher: train the jobs one after another in this process."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Sequence
from functools import partial

from llama_c4.config.errors import RankLostError, TrainingError, UserError
from llama_c4.config.schema import RunConfig
from llama_c4.config.sweep import Job
from llama_c4.config.world import read_rank_info
from llama_c4.log import get_logger
from llama_c4.run.data_checks import RunInputs
from llama_c4.run.hydra.job import HydraJob, describe_job, run_hydra_job
from llama_c4.runtime.stop_signals import STOP_EXIT_CODES

logger = get_logger(__name__)

Train = Callable[[RunConfig, RunInputs | None], int]
"""Trains one config and returns the exit code. It gets the run's batch schedule and token cache if already built."""


def run_basic_sweep(jobs: Sequence[Job], run_inputs: Sequence[RunInputs | None], train: Train) -> tuple[int, list[str]]:
    """Train all jobs, and return the exit code and one line per failed job.

    Raises:
        SystemExit: A signal or a deadline stopped a job.
        RankLostError: A process that torchrun or srun started has exited or does not respond.
    """
    failures = []
    for job, inputs in zip(jobs, run_inputs, strict=True):
        name = f"job {job.hydra_job_num}"
        logger.info(f"[{job.number + 1}/{len(jobs)}] {name}: {job.label}")
        hydra_job = describe_job(job.config, job.overrides, job_num=job.hydra_job_num)
        exit_code, reason = try_job(hydra_job, partial(train, job.config, inputs))
        if exit_code in STOP_EXIT_CODES:
            logger.error(f"{name} was stopped; run the same command to resume")
            raise SystemExit(exit_code)
        if exit_code:
            failures.append(f"{name} ({job.label}): {reason}")
            logger.error(f"{name} failed: {reason}")
    return (1 if failures else 0), failures


def try_job(job: HydraJob, train: Callable[[], int]) -> tuple[int, str]:
    """Run a job, and return its exit code and the reason to report if the code is not 0."""
    try:
        exit_code = run_hydra_job(job, train)
    except (UserError, TrainingError) as error:
        if isinstance(error, RankLostError) and read_rank_info().size > 1:
            raise  # every remaining job would wait for the lost rank
        return error.exit_code, str(error)
    except Exception as error:  # one job's crash must not cancel the others
        traceback.print_exc()
        return 1, f"{type(error).__name__}: {error}"
    return exit_code, f"exit code {exit_code}, see its run folder"
