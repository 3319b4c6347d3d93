"""The `packed` launcher: train a sweep's jobs on this machine, in as few packs as memory allows.

A pack is a group of compatible runs that train simultaneously in one process, batched on one device.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from llama_c4.config.formatting import format_count
from llama_c4.config.sweep import Job
from llama_c4.launch.sweeps.pack_assignment import plan_packs
from llama_c4.log import get_logger
from llama_c4.run.data_checks import RunInputs
from llama_c4.run.hydra.description import describe_jobs
from llama_c4.run.hydra.job import activate_jobs
from llama_c4.runtime.outcome import JobOutcome

logger = get_logger(__name__)


def run_packed_sweep(jobs: Sequence[Job], run_inputs: Sequence[RunInputs | None]) -> Iterator[tuple[Job, JobOutcome]]:
    """Train the jobs, packing compatible runs together, and yield their outcomes until a pack is stopped.

    Raises:
        ConfigError: A Hydra setting is invalid, or differs between jobs that share this process.
    """
    hydra_jobs = describe_jobs((job.config, job.overrides, job.hydra_job_num) for job in jobs)
    with activate_jobs(hydra_jobs, run_packed_sweep, packed=True):
        from llama_c4.run.packed_runs import PackedRun, run_pack  # imports torch, so hydra.job.env_set comes first

        job_by_label = {job.label: job for job in jobs}
        runs = [PackedRun(job.label, job.config, inputs) for job, inputs in zip(jobs, run_inputs, strict=True)]
        packs = plan_packs(runs)
        sizes = ", ".join(str(len(pack)) for pack in packs)
        logger.info(f"{format_count(len(jobs), 'run')} in {format_count(len(packs), 'pack')} of {sizes}")
        for pack in packs:
            logger.info(f"pack of {', '.join(f'job {job_by_label[run.label].number}' for run in pack)}")
            outcomes = run_pack(pack)
            yield from ((job_by_label[label], outcome) for label, outcome in outcomes.items())
            if any(outcome.state == "stopped" for outcome in outcomes.values()):
                return
