"""The launcher `packed`: the jobs of a sweep in as few processes' worth of work as their memory allows, here."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Sequence
from typing import TYPE_CHECKING

from llama_c4.config.errors import TrainingError, UserError
from llama_c4.config.formatting import counted
from llama_c4.config.identity import run_folder
from llama_c4.config.sweep import Job
from llama_c4.launch.sweeps.pack_assignment import plan_packs
from llama_c4.run.data_checks import Prepared
from llama_c4.run.hydra.description import describe_jobs
from llama_c4.run.hydra.job import activate_jobs
from llama_c4.runtime.stop_signals import EXITS_OF_STOPPED

if TYPE_CHECKING:  # it imports torch, which must follow hydra.job.env_set
    from llama_c4.run.packed_runs import PackedRun


def run_packed_sweep(jobs: Sequence[Job], works: Sequence[Prepared | None]) -> tuple[int, list[str]]:
    """Train all jobs, those that can share a process together.

    A run that fails is named and the others go on; a signal ends the sweep.

    Args:
        jobs, works: As `open_data` takes and gives them.
    Returns:
        The exit code (0, 1 where a job failed, 75 or 130 stopped) and a line for every job that failed.
    Raises:
        ConfigError: A Hydra setting is invalid, or jobs in one process cannot share it.
    """
    hydra_jobs = describe_jobs((job.config, job.overrides, job.hydra_job_num) for job in jobs)
    with activate_jobs(hydra_jobs, _run_packs, packed=True):
        return _run_packs(jobs, works)


def _run_packs(jobs: Sequence[Job], works: Sequence[Prepared | None]) -> tuple[int, list[str]]:
    from llama_c4.run.packed_runs import PackedRun

    of = {job.label: job for job in jobs}
    packs = plan_packs([PackedRun(job.label, job.config, work) for job, work in zip(jobs, works, strict=True)])
    sizes = ", ".join(str(len(pack)) for pack in packs)
    print(f"{counted(len(jobs), 'run')} in {counted(len(packs), 'pack')} of {sizes}", flush=True)
    failed: list[str] = []
    for pack in packs:
        print(f"pack of {', '.join(f'job {of[one.label].number}' for one in pack)}", flush=True)
        codes, reason = _run(pack)
        for one in pack:
            job, code = of[one.label], codes.get(one.label, 1)
            if code in EXITS_OF_STOPPED:
                print("the sweep was stopped; the same command goes on", file=sys.stderr)
                return code, failed
            if code:
                told = "as told above" if code == UserError.exit_code else f"see {run_folder(job.config)}"
                why = reason or f"exit code {code}, {told}"
                failed.append(f"job {job.number} ({job.label}): {why}")
    return (1 if failed else 0), failed


def _run(pack: Sequence[PackedRun]) -> tuple[dict[str, int], str]:
    """Exit codes, and why there are none. No exception gets past: the next pack has nothing to do with it."""
    from llama_c4.run.packed_runs import run_pack

    try:
        return run_pack(pack), ""
    except (UserError, TrainingError) as error:
        print(error, file=sys.stderr)
        return {}, "with its whole pack, as told above"
    except Exception as error:
        traceback.print_exc()
        return {}, f"{type(error).__name__}: {error}"
