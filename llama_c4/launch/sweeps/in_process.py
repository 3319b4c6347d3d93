"""The launchers that train in this process.

`basic` trains the jobs one after another. `packed` trains them in as few packs as the device's memory allows.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

lazy import torch

from llama_c4.config.errors import RankLostError
from llama_c4.config.formatting import format_count
from llama_c4.config.pack import build_pack_config, compute_pack_key
from llama_c4.config.schema import RunConfig
from llama_c4.config.workers import num_workers
from llama_c4.config.world import read_rank_info
from llama_c4.launch.job import import_launch_code
from llama_c4.log import get_logger
from llama_c4.run.checks.data import RunInputs
from llama_c4.run.checks.estimate import build_run_plan, estimate_run_memory
from llama_c4.run.hydra.description import HydraJob, describe_jobs
from llama_c4.run.hydra.job import activate_jobs, run_hydra_job
from llama_c4.run.sweep import Job
from llama_c4.runtime.child_process import run_in_child_process
from llama_c4.runtime.outcome import JobOutcome, run_job
lazy from llama_c4.data.batch import Batch
lazy from llama_c4.run.build import build_engine
lazy from llama_c4.run.checks.memory_fit import resolve_auto
lazy from llama_c4.run.pack import PackJob
lazy from llama_c4.runtime.device_and_precision import build_runtime
lazy from llama_c4.runtime.hardware.memory import read_peak_memory, read_total_memory

logger = get_logger(__name__)

Train = Callable[[RunConfig, RunInputs | None], int]
"""Trains one config and returns the exit code. It gets the run's batch schedule and token cache if already built."""

SAFE_FRACTION = 0.5
"""A pack estimated at up to this fraction fits without a measurement, since estimates are accurate to about ±33%."""
MAX_FRACTION = 0.9
"""The largest fraction that a pack may use, leaving room for caches and other processes."""


def run_basic_sweep(
    jobs: Sequence[Job], run_inputs: Sequence[RunInputs | None], train: Train, num_trials: int | None = None
) -> Iterator[tuple[Job, JobOutcome]]:
    """Train the jobs and yield their outcomes, until one is stopped."""
    hydra_jobs = describe_jobs((job.config, job.overrides, job.hydra_job_num) for job in jobs)
    for job, hydra_job, inputs in zip(jobs, hydra_jobs, run_inputs, strict=True):
        outcome = train_job(
            job, hydra_job, partial(train, job.config, inputs), num_jobs=len(jobs), num_trials=num_trials
        )
        yield job, outcome
        if outcome.state == "stopped":
            return


def train_job(
    job: Job, hydra_job: HydraJob, train: Callable[[], int], *, num_jobs: int, num_trials: int | None
) -> JobOutcome:
    """Train one of `num_jobs` jobs in this process. A search counts its `num_trials` across all batches instead.

    Raises:
        RankLostError: A process that torchrun or srun started is lost, and every later job would wait for it.
    """
    import_launch_code()
    if num_trials is None:
        logger.info(f"[{job.number + 1}/{num_jobs}] job {job.hydra_job_num}: {job.label}")
    else:
        count = job.hydra_job_num + 1
        total = num_trials if count <= num_trials else "?"  # not every sweeper has `n_trials`
        logger.info(f"[{count}/{total}] trial {job.hydra_job_num}: {job.label}")
    return run_job(
        partial(run_hydra_job, hydra_job, train),
        log_prefix=f"job {job.hydra_job_num} failed: ",
        propagate=(RankLostError,) if read_rank_info().size > 1 else (),
    )


def run_sweep_in_packs(jobs: Sequence[Job], run_inputs: Sequence[RunInputs | None]) -> Iterator[tuple[Job, JobOutcome]]:
    """Train the jobs, packing compatible runs together, and yield their outcomes until a pack is stopped.

    Raises:
        ConfigError: A Hydra setting is invalid, or differs between jobs that share this process.
    """
    import_launch_code()
    hydra_jobs = describe_jobs((job.config, job.overrides, job.hydra_job_num) for job in jobs)
    with activate_jobs(hydra_jobs, run_sweep_in_packs, in_pack=True):
        from llama_c4.run.pack import PackJob, run_pack  # imports torch, so hydra.job.env_set comes first

        job_by_label = {job.label: job for job in jobs}
        runs = [PackJob(job.label, job.config, inputs) for job, inputs in zip(jobs, run_inputs, strict=True)]
        packs = plan_packs(runs)
        sizes = ", ".join(str(len(pack)) for pack in packs)
        logger.info(f"{format_count(len(jobs), 'run')} in {format_count(len(packs), 'pack')} of {sizes}")
        for pack in packs:
            job_names = [f"job {job_by_label[run.label].hydra_job_num}" for run in pack]
            logger.info(f"pack of {', '.join(job_names)}")
            outcomes = run_pack(pack)
            for label, outcome in outcomes.items():
                yield job_by_label[label], outcome
            if any(outcome.state == "stopped" for outcome in outcomes.values()):
                return


def plan_packs(jobs: Sequence[PackJob]) -> list[list[PackJob]]:
    """Group compatible runs into packs that fit in memory, keeping the order of the jobs within each pack.

    If a pack is estimated to need more than half of the memory, its actual use is measured on one training step. A pack
    that does not fit is split in half, recursively.
    """
    groups: dict[str, list[PackJob]] = {}
    for job in jobs:
        # Runs with equal keys can share a pack.
        groups.setdefault(compute_pack_key(job.config) or job.label, []).append(job)
    return [pack for group in groups.values() for pack in _split_to_fit(group)]


def _split_to_fit(jobs: list[PackJob]) -> list[list[PackJob]]:
    if len(jobs) == 1 or _fits(build_pack_config([job.config for job in jobs])):
        return [jobs]
    middle = (len(jobs) + 1) // 2
    return [*_split_to_fit(jobs[:middle]), *_split_to_fit(jobs[middle:])]


def _fits(config: RunConfig) -> bool:
    estimated = run_in_child_process(estimate_memory_fraction, config)  # it configures torch
    if estimated is None or estimated <= SAFE_FRACTION:
        return True
    measured = run_in_child_process(measure_memory_fraction, config) if estimated <= 1 else None
    return measured is not None and measured <= MAX_FRACTION


def estimate_memory_fraction(config: RunConfig) -> float | None:
    """Estimate the fraction of device memory that a pack needs from its tensor sizes."""
    runtime = build_runtime(config.runtime)
    total_bytes = read_total_memory(runtime.device)
    if total_bytes is None:
        return None
    needed_bytes = estimate_run_memory(resolve_auto(config, runtime), runtime.device.type)
    return needed_bytes / total_bytes


def measure_memory_fraction(config: RunConfig) -> float | None:
    """Measure the fraction of device memory that one training step on random tokens uses; None if out of memory."""
    runtime = build_runtime(config.runtime)
    plan = build_run_plan(config)
    shape = (num_workers(config.topology) or 1, config.training.micro_batch_size, config.model.context_length)
    ids = torch.randint(0, config.model.vocab_size, shape, device=runtime.device)
    total_bytes = read_total_memory(runtime.device)
    try:
        engine = build_engine(config, runtime, plan)
        engine.accumulate(Batch(ids, ids, ids.numel()), plan.update(0))
        engine.apply(0.0, plan.update(0))
    except torch.OutOfMemoryError:
        return None
    peak = read_peak_memory(runtime.device)
    return None if peak is None or total_bytes is None else peak / total_bytes
