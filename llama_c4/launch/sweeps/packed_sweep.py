"""The `packed` launcher: train a sweep's jobs on this machine, in as few packs as memory allows.

A pack is a group of compatible runs that train simultaneously in one process, batched on one device.
"""

from __future__ import annotations

import traceback
from collections.abc import Sequence
from typing import TYPE_CHECKING

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.config.formatting import format_count
from llama_c4.config.identity import run_folder
from llama_c4.config.sweep import Job
from llama_c4.launch.sweeps.pack_assignment import plan_packs
from llama_c4.log import get_logger
from llama_c4.run.data_checks import RunInputs
from llama_c4.run.hydra.description import describe_jobs
from llama_c4.run.hydra.job import activate_jobs
from llama_c4.runtime.stop_signals import STOP_EXIT_CODES

if TYPE_CHECKING:  # it imports torch, which must not be imported until hydra.job.env_set is applied
    from llama_c4.run.packed_runs import PackedRun

logger = get_logger(__name__)


def run_packed_sweep(jobs: Sequence[Job], run_inputs: Sequence[RunInputs | None]) -> tuple[int, list[str]]:
    """Train all jobs, packing compatible runs together.

    A failed run is reported and the others continue. A stop signal ends the sweep.

    Args:
        run_inputs: Each job's training plan (batch schedule) and token cache, from `open_data`.
    Returns:
        The exit code (0, 1 if a job failed, or 75 or 130 if the sweep was stopped) and one line per failed job.
    Raises:
        ConfigError: A Hydra setting is invalid, or differs between jobs that share this process.
    """
    hydra_jobs = describe_jobs((job.config, job.overrides, job.hydra_job_num) for job in jobs)
    with activate_jobs(hydra_jobs, _run_packs, packed=True):
        return _run_packs(jobs, run_inputs)


def _run_packs(jobs: Sequence[Job], run_inputs: Sequence[RunInputs | None]) -> tuple[int, list[str]]:
    from llama_c4.run.packed_runs import PackedRun

    job_by_label = {job.label: job for job in jobs}
    packs = plan_packs([PackedRun(job.label, job.config, inputs) for job, inputs in zip(jobs, run_inputs, strict=True)])
    sizes = ", ".join(str(len(pack)) for pack in packs)
    logger.info(f"{format_count(len(jobs), 'run')} in {format_count(len(packs), 'pack')} of {sizes}")
    failures: list[str] = []
    for pack in packs:
        logger.info(f"pack of {', '.join(f'job {job_by_label[run.label].number}' for run in pack)}")
        exit_codes, reason = _try_pack(pack)
        for run in pack:
            job, exit_code = job_by_label[run.label], exit_codes.get(run.label, 1)
            if exit_code in STOP_EXIT_CODES:
                logger.error("the sweep was stopped; run the same command to resume")
                return exit_code, failures
            if exit_code:
                hint = "see the error above" if exit_code == UserError.exit_code else f"see {run_folder(job.config)}"
                explanation = reason or f"exit code {exit_code}, {hint}"
                failures.append(f"job {job.number} ({job.label}): {explanation}")
    return (1 if failures else 0), failures


def _try_pack(pack: Sequence[PackedRun]) -> tuple[dict[str, int], str]:
    """Train a pack and return its runs' exit codes, or the reason why it failed. Errors do not affect later packs."""
    from llama_c4.run.packed_runs import run_pack

    try:
        return run_pack(pack), ""
    except (UserError, TrainingError) as error:
        logger.error(str(error))
        return {}, "its whole pack failed, see the error above"
    except Exception as error:  # one pack's crash must not cancel the others
        traceback.print_exc()
        return {}, f"{type(error).__name__}: {error}"
