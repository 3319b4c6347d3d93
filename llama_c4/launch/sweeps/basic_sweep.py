"""The `basic` launcher: train the jobs one after another in this process."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from llama_c4.config.errors import RankLostError
from llama_c4.config.schema import RunConfig
from llama_c4.config.sweep import Job
from llama_c4.config.world import read_rank_info
from llama_c4.log import get_logger
from llama_c4.run.data_checks import RunInputs
from llama_c4.run.hydra.description import describe_jobs
from llama_c4.run.hydra.job import HydraJob, run_hydra_job
from llama_c4.runtime.outcome import JobOutcome, run_job

logger = get_logger(__name__)

Train = Callable[[RunConfig, RunInputs | None], int]
"""Trains one config and returns the exit code. It gets the run's batch schedule and token cache if already built."""


def run_basic_sweep(
    jobs: Sequence[Job], run_inputs: Sequence[RunInputs | None], train: Train
) -> Iterator[tuple[Job, JobOutcome]]:
    """Train the jobs and yield their outcomes, until one is stopped."""
    hydra_jobs = describe_jobs((job.config, job.overrides, job.hydra_job_num) for job in jobs)
    for job, hydra_job, inputs in zip(jobs, hydra_jobs, run_inputs, strict=True):
        yield job, (outcome := train_job(job, hydra_job, partial(train, job.config, inputs), num_jobs=len(jobs)))
        if outcome.state == "stopped":
            return


def train_job(job: Job, hydra_job: HydraJob, train: Callable[[], int], *, num_jobs: int) -> JobOutcome:
    """Train one of `num_jobs` jobs in this process.

    Raises:
        RankLostError: A process that torchrun or srun started is lost, and every later job would wait for it.
    """
    logger.info(f"[{job.number + 1}/{num_jobs}] job {job.hydra_job_num}: {job.label}")
    return run_job(
        partial(run_hydra_job, hydra_job, train),
        log_prefix=f"job {job.hydra_job_num} failed: ",
        propagate=(RankLostError,) if read_rank_info().size > 1 else (),
    )
